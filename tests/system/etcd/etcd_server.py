"""A real etcd of one member."""

from harness.hosts import Host, Process


def start_etcd(host: Host, scheme: str, ip: str, *flags: str) -> Process:
    client, peer = f"{scheme}://{ip}:2379", f"http://{ip}:2380"
    urls = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}"]
    urls += [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"]
    return host.start("etcd", "etcd", "--data-dir=etcd", *urls, *flags)

#!/usr/bin/env python3
# tier: long
# area: store services
# summary: The manual's programs get typed config and start in an outage; Spring and urljoin can use the keys' URL
# needs: root ip unshare nsenter node /usr/bin/go=apt:golang-go javac
# needs: /usr/share/java/spring3-web.jar=apt:libspring-web-java
# needs: /usr/share/java/httpclient.jar=apt:libhttpclient-java
# takes: 1m
"""Three servers. Spring, Apache HttpClient and `urljoin` all remove an empty segment from a path."""

from harness.checks import check, check_equal, passed, until
from harness.followers import PROGRAMS, guide_block, start_follower, wait_for_config
from harness.machines import Bridge, Machine
from harness.meshes import Mesh
from harness.nodes import Node
from harness.sandbox import Sandbox, sandbox

JARS = ("spring3-web", "spring3-core", "spring3-beans", "httpclient", "httpcore", "commons-logging", "commons-codec")
JAVA = """
import java.net.URI;
import org.apache.http.client.methods.HttpGet;
import org.apache.http.impl.client.BasicResponseHandler;
import org.apache.http.impl.client.HttpClients;
import org.springframework.web.client.RestTemplate;

public class Read {
    public static void main(String[] arguments) throws Exception {
        String url = System.getenv("SKEIN_KEYS_URL");
        System.out.println(new RestTemplate().getForObject(url + "/workers", String.class));
        HttpGet get = new HttpGet(URI.create(url + "/").resolve("workers"));
        System.out.println(HttpClients.createDefault().execute(get, new BasicResponseHandler()));
    }
}
"""
PYTHON = """
import os, urllib.parse, urllib.request
print(urllib.request.urlopen(urllib.parse.urljoin(os.environ["SKEIN_KEYS_URL"] + "/", "workers")).read().decode())
"""


def check_joined_urls(mesh: Mesh) -> None:
    server = mesh.servers[0]
    server.apply("{ kind: Service, name: own, keys: true }", "--wait")
    server.skein("put", "/skein/keys/default/own/workers", 7)
    path = ":".join(f"/usr/share/java/{it}.jar" for it in JARS)
    java = ("java", "-cp", path, server.host.write("Read.java", JAVA))
    check_equal("Spring and HttpClient", server.host.skein("run", "own", "--", *java).split(), ["7", "7"])
    check_equal("urljoin", server.host.skein("run", "own", "--", "python3", "-c", PYTHON), "7\n")
    passed("clients that join URLs read a key below a prefix that starts with a slash")


def check_programs(mesh: Mesh) -> None:
    node = mesh.servers[0]
    node.host.run("sh", "-ec", guide_block("kind: KeyPolicy"))
    followers = [start_follower(node.host, language, "shop") for language in PROGRAMS]
    for follower in followers:
        wait_for_config(follower, {"workers": 4, "new_checkout": False})
    changed = node.host.write("changed.yaml", "{ workers: 4, new_checkout: true }")
    report = node.skein("kv", "apply", "-f", changed, "--prefix", "shop/", "--wait")
    for follower in followers:
        wait_for_config(follower, {"workers": 4, "new_checkout": True})
    check("unknown" not in report, report)
    until("all are listed", lambda: node.skein("services", "shop").count("CURRENT") == len(followers))
    passed("the programs get booleans, and appear in `skein services`")

    for process in (*followers, *mesh.servers):
        process.kill()
    node.start()
    for language in PROGRAMS:
        wait_for_config(start_follower(node.host, language, "shop"), {"workers": 4, "new_checkout": True})
    passed("they start without a quorum, after their node has restarted")


def main(box: Sandbox) -> None:
    bridge = Bridge(box)
    mesh = Mesh([Node(Machine(bridge, number), "--workers=1") for number in (1, 2, 3)]).init()
    check_joined_urls(mesh)
    check_programs(mesh)


if __name__ == "__main__":
    with sandbox(isolated=True) as box:
        main(box)

"""The requests and responses. The instruction budgets hold only for exactly these."""

import dataclasses
import subprocess

from ..process import BenchError
from ..proxies import Job

PAGE = "shop/items/4711?colour=green&page=2"
REQUEST_HEADERS = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
                  "Chrome/130.0.0.0 Safari/537.36",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8",
    "Accept-Encoding": "gzip, deflate, br, zstd",
    "Accept-Language": "en-GB,en;q=0.9",
    "Referer": "https://shop.example/shop/items?page=1",
    "Cookie": "session=0123456789abcdef0123456789abcdef; theme=dark; consent=yes",
    "Sec-Ch-Ua": '"Chromium";v="130", "Not?A_Brand";v="99"',
    "Sec-Ch-Ua-Platform": '"Linux"',
    "Sec-Fetch-Dest": "document",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-Site": "same-origin",
}
RESPONSE_HEADERS = """
    add_header Cache-Control 'private, max-age=0, must-revalidate';
    add_header ETag '"5f3c1a2b-3e8"';
    add_header Vary Accept-Encoding;
    add_header Strict-Transport-Security 'max-age=31536000; includeSubDomains';
    add_header X-Content-Type-Options nosniff;
    add_header X-Served-By app-7;
"""
WARM_UP_REQUESTS = 640


@dataclasses.dataclass
class Load:
    name: str
    job: Job

    @property
    def is_browser(self) -> bool:
        return self.job.file == PAGE

    def response(self) -> str:
        """The upstream's nginx directives."""
        headers, size = (RESPONSE_HEADERS, 1000) if self.is_browser else ("", 48)
        return f"{headers} return 200 {'x' * size};"

    def send(self, port: int, count: int, *flags: str) -> None:
        command = ["h2load", f"-n{count}", f"-c{self.job.connections}", "-m16" if self.job.h2 else "--h1", *flags]
        if self.is_browser:
            command += [f"--header={name}: {value}" for name, value in REQUEST_HEADERS.items()]
        done = subprocess.run([*command, self.job.url(port)], capture_output=True, text=True, timeout=600)
        if f" {count} succeeded" not in done.stdout or f" {count} 2xx" not in done.stdout:
            raise BenchError(f"{self.name}: requests failed:\n{done.stdout}{done.stderr}")


LOADS = [
    Load("h1-tiny", Job()),
    Load("h1-browser", Job(file=PAGE)),
    Load("h2-tiny", Job(front="h2c", h2_upstream="nginx", connections=8)),
    Load("h2-browser", Job(front="h2c", h2_upstream="nginx", connections=8, file=PAGE)),
]

# part-of: reference
"""The service `web`: renders a page from a call to `api`, by its bare name.

It also checks sessions for forward auth.
"""

import http.client
import json
import sys
import urllib.error
import urllib.request

from harness.upstreams import Handler, Upstream


class Pages(Handler):
    def do_GET(self) -> None:
        if self.path == "/healthz":
            return self.respond(200)
        if self.path == "/session":
            is_allowed = self.headers["x-forwarded-uri"] == "/public" or "user=ada" in self.headers.get("cookie", "")
            return self.respond(202, "", {"x-client": "ada"}) if is_allowed else self.respond(401)
        try:
            with urllib.request.urlopen("http://api/v1/items", timeout=60) as response:
                caller = json.load(response)["caller"]
        except urllib.error.HTTPError as error:
            return self.respond(500, f"web called api: status {error.code}: {error.read().decode()}")
        except (OSError, http.client.HTTPException) as error:
            return self.respond(500, f"web called api: {error!r}")
        self.respond(200, f"<p>Items for {caller}</p>" * 100, {"content-type": "text/html"})


if __name__ == "__main__":
    Upstream(port=int(sys.argv[1]), handler=Pages).thread.join()

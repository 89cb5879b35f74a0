# part-of: moving-in
"""A mail server and a StatsD server on a machine's loopback interface. Both print what they receive."""

import socketserver
import threading


class Smtp(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for command in self.rfile:
            if command.lower() == b"data\r\n":
                self.wfile.write(b"354 continue\r\n")
                while (line := self.rfile.readline()) not in (b".\r\n", b""):
                    print(line, flush=True)
            self.wfile.write(b"250 ok\r\n")


class Statsd(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        print(self.request[0], flush=True)


if __name__ == "__main__":
    socketserver.TCPServer.allow_reuse_address = True
    threading.Thread(target=socketserver.UDPServer(("127.0.0.1", 8125), Statsd).serve_forever).start()
    socketserver.ThreadingTCPServer(("127.0.0.1", 25), Smtp).serve_forever()

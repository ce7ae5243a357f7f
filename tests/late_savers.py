"""Servers in four languages that acknowledge each POST at once, and append its path to `$NOTES/saved` from a timer.

They listen on `$SOCKET` or else on `$PORT`. `$INTERVAL_MS` is the timer's period. A GET returns what is saved.
"""

from pathlib import Path
from typing import NamedTuple


class Saver(NamedTuple):
    program: str
    file: str
    source: str


_NODE = """
const fs = require("fs"), file = process.env.NOTES + "/saved", owed = [];
setInterval(() => owed.length && fs.appendFileSync(file, owed.splice(0).join("")), +process.env.INTERVAL_MS);
require("http").createServer((request, reply) => {
  if (request.method === "POST") owed.push(request.url + "\\n");
  reply.end(request.method === "GET" && fs.existsSync(file) ? fs.readFileSync(file) : "");
}).listen(process.env.SOCKET ?? +process.env.PORT);
"""
_PYTHON = """
import http.server, os, pathlib, socketserver, threading, time
file, owed = pathlib.Path(os.environ["NOTES"], "saved"), []

def save():
    while True:
        time.sleep(int(os.environ["INTERVAL_MS"]) / 1000)
        while owed:
            with file.open("a") as saved:
                print(owed.pop(0), file=saved)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self, reads=True):
        body = file.read_bytes() if reads and file.exists() else b""
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%b" % (len(body), body))

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        owed.append(self.path)
        self.do_GET(False)

threading.Thread(target=save, daemon=True).start()
if "SOCKET" in os.environ:
    socketserver.UnixStreamServer(os.environ["SOCKET"], Handler).serve_forever()
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
_RUBY = """
require "socket"
file, owed = ENV["NOTES"] + "/saved", Queue.new
Thread.new do
  loop do
    IO.select(nil, nil, nil, ENV["INTERVAL_MS"].to_f / 1000)
    File.write(file, owed.pop + "\\n", mode: "a") until owed.empty?
  end
end
server = ENV["SOCKET"] ? UNIXServer.new(ENV["SOCKET"]) : TCPServer.new("127.0.0.1", ENV["PORT"].to_i)
loop do
  client = server.accept
  if (head = client.gets("\\r\\n\\r\\n"))
    client.read(head[/content-length: (\\d+)/i, 1].to_i)
    owed << head.split[1] if head.start_with?("POST")
    body = head.start_with?("GET") && File.exist?(file) ? File.read(file) : ""
    client.write("HTTP/1.0 200 OK\\r\\nContent-Length: #{body.bytesize}\\r\\n\\r\\n#{body}")
  end
  client.close
end
"""
_JAVA = """
import java.io.*;
import java.net.*;
import java.nio.channels.*;
import java.nio.file.*;
import java.util.concurrent.*;

public class Saver {
    public static void main(String[] arguments) throws Exception {
        var variables = System.getenv();
        Path file = Path.of(variables.get("NOTES"), "saved");
        var owed = new ConcurrentLinkedQueue<String>();
        long intervalMs = Long.parseLong(variables.get("INTERVAL_MS"));
        Executors.newSingleThreadScheduledExecutor().scheduleAtFixedRate(() -> {
            try {
                while (!owed.isEmpty()) Files.writeString(file, owed.poll() + "\\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }, intervalMs, intervalMs, TimeUnit.MILLISECONDS);
        var server = variables.containsKey("SOCKET")
            ? ServerSocketChannel.open(StandardProtocolFamily.UNIX).bind(UnixDomainSocketAddress.of(variables.get("SOCKET")))
            : ServerSocketChannel.open().bind(new InetSocketAddress("127.0.0.1", Integer.parseInt(variables.get("PORT"))));
        while (true) {
            try (var client = server.accept()) {
                var input = new BufferedReader(new InputStreamReader(Channels.newInputStream(client)));
                String first = input.readLine(), line;
                if (first == null) continue;
                long length = 0;
                while (!(line = input.readLine()).isEmpty())
                    if (line.toLowerCase().startsWith("content-length:")) length = Long.parseLong(line.substring(15).trim());
                input.skip(length);
                if (first.startsWith("POST")) owed.add(first.split(" ")[1]);
                String body = first.startsWith("GET") && Files.exists(file) ? Files.readString(file) : "";
                Channels.newOutputStream(client).write(("HTTP/1.0 200 OK\\r\\nContent-Length: " + body.length() + "\\r\\n\\r\\n" + body).getBytes());
            }
        }
    }
}
"""  # noqa: E501
SAVERS = {
    "node": Saver("node", "saver.js", _NODE),
    "python": Saver("python3", "saver.py", _PYTHON),
    "ruby": Saver("ruby", "saver.rb", _RUBY),
    "java": Saver("java", "Saver.java", _JAVA),
}


def write_saver(language: str, directory: Path) -> list[str]:
    """Return the command that starts the server."""
    program, file, source = SAVERS[language]
    (directory / file).write_text(source)
    return [program, str(directory / file)]

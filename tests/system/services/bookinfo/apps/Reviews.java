import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;

/** `reviews`. Its argument is its version, and every version but v1 calls `ratings`. */
public class Reviews {
    public static void main(String[] arguments) throws IOException {
        String version = arguments[0];
        HttpServer server = HttpServer.create(new InetSocketAddress(9080), 0);
        server.createContext("/", exchange -> {
            String ratings = version.equals("v1") ? "null" : fetchRatings();
            byte[] body = "{\"version\": \"%s\", \"ratings\": %s}".formatted(version, ratings).getBytes();
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }

    private static String fetchRatings() throws IOException {
        try (var stream = URI.create("http://ratings:9080/ratings/1").toURL().openStream()) {
            return new String(stream.readAllBytes());
        }
    }
}

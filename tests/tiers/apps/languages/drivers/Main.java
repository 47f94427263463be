import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;

/** See ../program.rs for the arguments and the output. */
public final class Main {
    private static final String ORDER = "{\"amount\": 4200}";

    public static void main(String[] arguments) throws InterruptedException {
        String variant = arguments[0], url = arguments[1], key = arguments[2];
        if (variant.contains("retryPost=false")) System.setProperty("sun.net.http.retryPost", "false");

        try {
            if (variant.equals("printed")) {
                System.out.println(printed(url, key, Integer.parseInt(arguments[3])));
            } else if (variant.contains("HttpURLConnection")) {
                System.out.println(urlConnection(URI.create(url), key));
            } else {
                System.out.println(httpClient(URI.create(url), key));
            }
        } catch (IOException error) {
            System.out.println("network error");
        }
    }

    private static String printed(String url, String key, int attempts) {
        try {
            var response = Payments.postOnce(url, "alice", key, ORDER, attempts);
            var state = response.headers().firstValue("Idempotency-Status").orElse("");
            return "%d [%s] %s".formatted(response.statusCode(), state, response.body());
        } catch (Payments.OutcomeUnknownException error) {
            return "outcome unknown";
        } catch (IllegalArgumentException error) {
            return "invalid argument";
        }
    }

    private static int httpClient(URI url, String key) throws IOException, InterruptedException {
        var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        client.send(HttpRequest.newBuilder(url).build(), BodyHandlers.ofString());

        var request = HttpRequest.newBuilder(url)
                .header("Authorization", "Bearer alice")
                .POST(HttpRequest.BodyPublishers.ofString(ORDER));
        if (!key.isEmpty()) request.header("Idempotency-Key", key);
        return client.send(request.build(), BodyHandlers.ofString()).statusCode();
    }

    private static int urlConnection(URI url, String key) throws IOException {
        try (var first = url.toURL().openStream()) {
            first.readAllBytes();
        }

        var connection = (HttpURLConnection) url.toURL().openConnection();
        connection.setRequestProperty("Authorization", "Bearer alice");
        if (!key.isEmpty()) connection.setRequestProperty("Idempotency-Key", key);
        connection.setDoOutput(true);
        connection.getOutputStream().write(ORDER.getBytes());
        return connection.getResponseCode();
    }
}

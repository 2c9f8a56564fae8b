import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Executors;

/** Lets the harness call a Java client: GET /OPERATION?NUMBER returns the result, or status 500 and the exception. */
class Operations {
    interface Operation {
        Object call(int number) throws Exception;
    }

    static void serve(String port, Map<String, Operation> operations) throws Exception {
        var all = new HashMap<>(operations);
        all.put("ready", number -> true);
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(port)), 0);
        all.forEach((name, operation) -> server.createContext("/" + name, exchange -> {
            int status = 200;
            String text;
            try {
                text = String.valueOf(operation.call(Integer.parseInt(exchange.getRequestURI().getQuery())));
            } catch (Exception error) {
                status = 500;
                text = error.toString();
            }
            exchange.sendResponseHeaders(status, 0);
            exchange.getResponseBody().write(text.getBytes());
            exchange.close();
        }));
        server.setExecutor(Executors.newCachedThreadPool());
        server.start();
    }
}

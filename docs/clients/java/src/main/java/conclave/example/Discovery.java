package conclave.example;

import com.google.gson.JsonParser;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.List;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Consumer;

/** Two servers come, a client sees them by the name of their service, and one goes. */
public final class Discovery {
    private static final String SERVICE = "greeter/";

    /** Keeps the address known until this thread is interrupted. */
    static Void register(Client client, String address) throws InterruptedException {
        // The form that Go's resolver for gRPC reads too.
        var server = Store.bytes("{\"Op\":0,\"Addr\":\"" + address + "\",\"Metadata\":null}");
        while (true) {
            try (var session = new Store.Session(client, 30)) {
                var leased = PutOption.builder().withLeaseId(session.lease).build();
                client.getKVClient().put(Store.bytes(SERVICE + address), server, leased).get();
                session.lost.get();
            } catch (ExecutionException failure) {
                System.err.println("registering again: " + failure.getCause());
                Thread.sleep(1000);
            }
        }
    }

    /** Gives all addresses, now and after each change. */
    static Void follow(Client client, Consumer<List<String>> changed) throws InterruptedException {
        var prefix = Store.bytes(SERVICE);
        while (true) {
            try {
                var found = client.getKVClient().get(prefix, GetOption.builder().isPrefix(true).build()).get();
                var servers = new TreeMap<String, String>();
                found.getKvs().forEach(server -> servers.put(server.getKey().toString(), address(server)));
                changed.accept(List.copyOf(servers.values()));
                // Nothing is missed between the list and its changes. A member that is cut off from the others says so.
                long next = found.getHeader().getRevision() + 1;
                var option = WatchOption.builder().isPrefix(true).withRevision(next).withRequireLeader(true).build();
                var ended = new CompletableFuture<Void>();
                try (var watcher = client.getWatchClient().watch(prefix, option, response -> {
                    for (var event : response.getEvents()) {
                        var server = event.getKeyValue();
                        if (event.getEventType() == WatchEvent.EventType.PUT) {
                            servers.put(server.getKey().toString(), address(server));
                        } else {
                            servers.remove(server.getKey().toString());
                        }
                    }
                    changed.accept(List.copyOf(servers.values()));
                }, ended::completeExceptionally)) {
                    ended.get();
                }
            } catch (ExecutionException failure) {
                System.err.println("asking another member: " + failure.getCause());
                Thread.sleep(1000);
            }
        }
    }

    static String address(KeyValue server) {
        return JsonParser.parseString(server.getValue().toString()).getAsJsonObject().get("Addr").getAsString();
    }

    public static void main(String[] arguments) throws Exception {
        var background = Executors.newCachedThreadPool();
        try (var client = Store.connect()) {
            var servers = new LinkedBlockingQueue<List<String>>();
            background.submit(() -> follow(client, servers::add));
            System.out.println(servers.take());
            var one = background.submit(() -> register(client, "10.0.0.1:8080"));
            System.out.println(servers.take());
            var two = background.submit(() -> register(client, "10.0.0.2:8080"));
            System.out.println(servers.take());
            one.cancel(true);
            System.out.println(servers.take());
            two.cancel(true);
            System.out.println(servers.take());
        } finally {
            background.shutdownNow();
        }
    }
}

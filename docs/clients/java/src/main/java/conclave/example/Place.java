package conclave.example;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** A place in the queue of a lock, which {@code conclavectl lock} shares. The oldest key under the name holds the lock. */
final class Place implements AutoCloseable {
    /** Completes when this place holds the lock. Fails behind a key that no lock client wrote, which may stay forever. */
    final CompletableFuture<Leader.Term> first = new CompletableFuture<>();
    /** Completes with the reason when this place is lost, or may soon be. */
    final CompletableFuture<String> lost = new CompletableFuture<>();

    private final Client client;
    private final String name;
    private final ByteSequence prefix;
    private final ByteSequence key;
    private final long lease;
    private final long token;
    private final Renewal renewals;
    private final Renewal reads;
    private final Watch.Watcher watcher;

    Place(Client client, String name, String value) throws ExecutionException, InterruptedException, TimeoutException {
        this.client = client;
        this.name = name;
        long asked = System.nanoTime();
        lease = client.getLeaseClient().grant(Renewal.TTL_SECONDS, Renewal.CALL_SECONDS, TimeUnit.SECONDS).get().getID();
        prefix = Store.bytes(name + "/");
        key = prefix.concat(Store.bytes(Long.toHexString(lease)));
        try {
            var put = client.getKVClient().put(key, Store.bytes(value), PutOption.builder().withLeaseId(lease).build());
            token = put.get(Renewal.CALL_SECONDS, TimeUnit.SECONDS).getHeader().getRevision();
        } catch (ExecutionException | InterruptedException | TimeoutException failure) {
            // The key may exist nevertheless, and would block the queue.
            Renewal.revoke(client, lease);
            throw failure;
        }

        Runnable onDeadline = () -> lost.complete("no member has confirmed the lock in time");
        renewals = new Renewal(this::renewLease, onDeadline, asked);
        // The watch reports a deletion at once. The repeated read covers a watch that has failed or is silent.
        var deletions = WatchOption.builder().isPrefix(true).withNoPut(true).withRevision(token).build();
        watcher = client.getWatchClient().watch(prefix, deletions, response -> readQueue());
        reads = new Renewal(this::readQueue, onDeadline, System.nanoTime());
        readQueue();
    }

    private CompletableFuture<Void> renewLease() {
        return Renewal.renew(client, lease).thenAccept(exists -> {
            if (!exists) {
                lost.complete("its lease has ended");
            }
        });
    }

    private CompletableFuture<Void> readQueue() {
        var oldestFirst = GetOption.builder().isPrefix(true)
            .withSortField(GetOption.SortTarget.CREATE).withSortOrder(GetOption.SortOrder.ASCEND).build();
        return client.getKVClient().get(prefix, oldestFirst).thenAccept(response -> {
            var queue = response.getKvs();
            if (queue.stream().noneMatch(entry -> entry.getCreateRevision() == token)) {
                lost.complete("its key was deleted");
            } else if (queue.get(0).getKey().equals(key)) {
                first.complete(new Leader.Term(key, lease, token));
            } else {
                queue.stream().filter(entry -> entry.getCreateRevision() < token && !isLockKey(entry)).findFirst()
                    .ifPresent(this::failBehind);
            }
        });
    }

    /** A lock key names its own lease in a segment after the lock's name, in hexadecimal or in decimal. */
    private boolean isLockKey(KeyValue entry) {
        long id = entry.getLease();
        var forms = List.of(Long.toHexString(id), Long.toString(id, 16), Long.toString(id));
        var segments = entry.getKey().substring(prefix.size()).toString().split("/");
        return id != 0 && Arrays.stream(segments).map(segment -> segment.replaceFirst("^0+", ""))
            .anyMatch(segment -> forms.stream().anyMatch(segment::equalsIgnoreCase));
    }

    private void failBehind(KeyValue obstacle) {
        var problem = "the key \"%s\" is not a lock key, and blocks the lock \"%s\"; use a name with no other keys under it";
        first.completeExceptionally(new IllegalStateException(problem.formatted(obstacle.getKey(), name)));
    }

    @Override
    public void close() {
        renewals.close();
        reads.close();
        watcher.close();
        Renewal.revoke(client, lease);
    }
}

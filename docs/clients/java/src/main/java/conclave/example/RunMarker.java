package conclave.example;

import com.google.common.hash.Hashing;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.api.LeaseGrantRequest;
import io.etcd.jetcd.options.LeaseOption;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.MethodDescriptor;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/**
 * Keeps a leader from starting while its predecessor still stops, as after an operator has deleted the lock's key.
 * Like {@code conclavectl lock}, a leader holds a run marker while it works: a lease whose ID is a hash of the lock's name.
 */
final class RunMarker implements AutoCloseable {
    private static final long ID_PREFIX = 0x7fffL << 48;

    /** jetcd's {@code grant} takes no ID. So a marker passes its ID as the TTL, and this corrects the request. */
    static final ClientInterceptor GRANT_WITH_ID = new ClientInterceptor() {
        @Override
        public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
            return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
                @Override
                @SuppressWarnings("unchecked")
                public void sendMessage(Q request) {
                    if (request instanceof LeaseGrantRequest grant && grant.getTTL() >= ID_PREFIX) {
                        request = (Q) grant.toBuilder().setID(grant.getTTL()).setTTL(2 * Renewal.TTL_SECONDS).build();
                    }
                    super.sendMessage(request);
                }
            };
        }
    };

    private final Client client;
    private final long id;
    private final Renewal renewal;
    private volatile boolean isOwned;

    /** Waits for the previous work to end, for at most one TTL, or until {@code lost} is done. */
    RunMarker(Client client, String name, Future<?> lost) throws InterruptedException {
        this.client = client;
        byte[] hash = Hashing.sha256().hashString(name, StandardCharsets.UTF_8).asBytes();
        id = ID_PREFIX | ByteBuffer.wrap(hash).getLong() >>> 16;

        long began = System.nanoTime();
        while (!lost.isDone() && System.nanoTime() - began < TimeUnit.SECONDS.toNanos(Renewal.TTL_SECONDS)) {
            refresh().orTimeout(Renewal.CALL_SECONDS, TimeUnit.SECONDS).exceptionally(failure -> null).join();
            if (isOwned) {
                break;
            }
            Thread.sleep(100);
        }
        // After the deadline, a lease with this ID may be the successor's.
        renewal = new Renewal(this::refresh, () -> isOwned = false, System.nanoTime());
    }

    private CompletableFuture<Void> refresh() {
        if (isOwned) {
            return Renewal.renew(client, id).thenAccept(exists -> isOwned = exists);
        }
        var leases = client.getLeaseClient();
        return leases.grant(id, Renewal.CALL_SECONDS, TimeUnit.SECONDS)
            .thenRun(() -> isOwned = true)
            // The marker exists. An owner that has not renewed it for a TTL has stopped.
            .exceptionallyCompose(exists -> leases.timeToLive(id, LeaseOption.DEFAULT).thenAccept(times -> {
                if (times.getGrantedTTL() - times.getTTL() > Renewal.TTL_SECONDS) {
                    leases.revoke(id);
                }
            }));
    }

    /** Lets the next work start. */
    @Override
    public void close() {
        renewal.close();
        if (isOwned) {
            Renewal.revoke(client, id);
        }
    }
}

package conclave.example;

import io.etcd.jetcd.Client;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/** Repeats a request under a deadline of its own. The client reports a lost lease only after others have taken over. */
final class Renewal implements AutoCloseable {
    static final int TTL_SECONDS = 10;
    /** Without a limit, a call waits for ever on a member that does not answer. */
    static final int CALL_SECONDS = 3;
    /** The rest of the TTL is the time that the work has to stop. */
    private static final long DEADLINE = TimeUnit.SECONDS.toNanos(7);
    private static final long INTERVAL = TimeUnit.SECONDS.toNanos(2);
    private static final long RETRY = TimeUnit.MILLISECONDS.toNanos(500);

    private final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor();

    /**
     * Repeats {@code step}, and calls {@code onDeadline} if it has not succeeded for too long. An attempt does not wait
     * for the one before it, which may have gone to a silent member.
     *
     * @param since when the last successful request was sent, by {@link System#nanoTime}
     */
    Renewal(Supplier<CompletableFuture<?>> step, Runnable onDeadline, long since) {
        var confirmed = new AtomicLong(since);
        timer.scheduleWithFixedDelay(() -> {
            long now = System.nanoTime();
            if (now - confirmed.get() > DEADLINE) {
                close();
                onDeadline.run();
            } else if (now - confirmed.get() > INTERVAL) {
                // The time counts from the request, because the response may have been delayed. The step runs on
                // another thread, so that it can neither delay this timer nor end it with an exception.
                CompletableFuture.supplyAsync(step)
                    .thenCompose(response -> response)
                    .thenRun(() -> confirmed.accumulateAndGet(now, Math::max));
            }
        }, RETRY, RETRY, TimeUnit.NANOSECONDS);
    }

    /** Renews a lease once, and tells whether it still exists. */
    static CompletableFuture<Boolean> renew(Client client, long lease) {
        return client.getLeaseClient().keepAliveOnce(lease).thenApply(renewed -> true).exceptionallyCompose(failure ->
            failure.getCause() instanceof EtcdException cause && cause.getErrorCode() == ErrorCode.NOT_FOUND
                ? CompletableFuture.completedFuture(false)
                : CompletableFuture.failedFuture(failure));
    }

    /** Revokes a lease. If no member responds, the lease expires instead. */
    static void revoke(Client client, long lease) {
        client.getLeaseClient().revoke(lease).orTimeout(CALL_SECONDS, TimeUnit.SECONDS).exceptionally(failure -> null).join();
    }

    @Override
    public void close() {
        timer.shutdown();
    }
}

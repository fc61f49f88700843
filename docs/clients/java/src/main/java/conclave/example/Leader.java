package conclave.example;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeoutException;

/** Runs a function on one machine at a time, in the same queue as {@code conclavectl lock}. */
public final class Leader {
    private Leader() {}

    /** One period of holding a lock. The fencing token is the revision that created the key. */
    public record Term(ByteSequence key, long lease, long token) {}

    /** Runs on a thread of its own, which is interrupted when the work must stop. */
    public interface Work {
        void run(Term term) throws Exception;
    }

    /**
     * Runs {@code work} whenever this process holds the lock {@code name}, and stands by again after a loss. Ends when
     * the calling thread is interrupted, or when {@code work} returns or throws although it was not interrupted.
     *
     * @param client a client from {@link Store#connect}
     * @param value what others see of this candidate, such as its address
     * @throws ExecutionException with the exception of {@code work}, or if a key that is no lock key blocks the lock
     */
    public static void lead(Client client, String name, String value, Work work)
        throws ExecutionException, InterruptedException {
        while (true) {
            try (var place = join(client, name, value)) {
                CompletableFuture.anyOf(place.first, place.lost).get();
                try (var marker = new RunMarker(client, name, place.lost)) {
                    if (!place.lost.isDone() && runUntilLost(work, place)) {
                        return;
                    }
                }
                System.err.println("lost " + name + ": " + place.lost.get());
            }
        }
    }

    private static Place join(Client client, String name, String value) throws InterruptedException {
        while (!Thread.interrupted()) {
            try {
                return new Place(client, name, value);
            } catch (ExecutionException | TimeoutException failure) {
                System.err.println("cannot wait for " + name + ": " + failure);
                Thread.sleep(1000);
            }
        }
        throw new InterruptedException();
    }

    /** Returns whether the work ended by itself. In any case, it has ended when this returns. */
    private static boolean runUntilLost(Work work, Place place) throws ExecutionException, InterruptedException {
        var ended = new CompletableFuture<Void>();
        var worker = new Thread(() -> {
            try {
                work.run(place.first.join());
                ended.complete(null);
            } catch (Throwable failure) {
                ended.completeExceptionally(failure);
            }
        });
        worker.start();
        try {
            CompletableFuture.anyOf(ended, place.lost).get();
            return ended.isDone();
        } finally {
            worker.interrupt();
            ended.exceptionally(failure -> null).join();
        }
    }
}

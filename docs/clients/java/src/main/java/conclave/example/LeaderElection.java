package conclave.example;

import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/** Two services want to lead. The leader loses its lease and stops, and the other one takes over. */
public final class LeaderElection {
    private static final String ELECTION = "election/reports";

    /** Tells who leads, now and after each change. */
    static void observe(Client client, Consumer<String> leads) {
        client.getElectionClient().observe(Store.bytes(ELECTION), new Election.Listener() {
            @Override
            public void onNext(LeaderResponse response) {
                leads.accept(response.getKv().getValue().toString());
            }

            @Override
            public void onError(Throwable failure) {
                onCompleted();
            }

            @Override
            public void onCompleted() {
                // Another member may answer.
                CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS).execute(() -> observe(client, leads));
            }
        });
    }

    /** Does the leader's work. The store itself looks whether the key is still there by which this candidate leads. */
    static void write(Client client, String name, Leader.Term term) throws Exception {
        var leads = new Cmp(term.key(), Cmp.Op.EQUAL, CmpTarget.createRevision(term.token()));
        var report = Op.put(Store.bytes("reports/latest"), Store.bytes("by " + name), PutOption.DEFAULT);
        boolean accepted = client.getKVClient().txn().If(leads).Then(report).commit().get().isSucceeded();
        System.out.println(name + " writes: " + (accepted ? "accepted" : "refused"));
    }

    public static void main(String[] arguments) throws Exception {
        var background = Executors.newCachedThreadPool();
        try (var client = Store.connect()) {
            var leaders = new LinkedBlockingQueue<String>();
            observe(client, leaders::add);
            var elected = new CompletableFuture<Leader.Term>();
            var stopped = new CountDownLatch(1);
            var mainThread = Thread.currentThread();

            var beta = background.submit(() -> {
                var alpha = elected.get();
                // This waits for as long as somebody else leads.
                Leader.lead(client, ELECTION, "beta", term -> {
                    stopped.await();
                    System.out.println(leaders.take() + " leads");
                    write(client, "beta", term);
                    write(client, "alpha", alpha);
                });
                return null;
            });

            try {
                Leader.lead(client, ELECTION, "alpha", term -> {
                    System.out.println(leaders.take() + " leads");
                    elected.complete(term);
                    write(client, "alpha", term);
                    try {
                        // Nobody renews the lease of a service that stands still. Revoking it saves the wait.
                        client.getLeaseClient().revoke(term.lease()).get();
                        Thread.sleep(Long.MAX_VALUE);
                    } catch (InterruptedException lost) {
                        // Otherwise, alpha would stand by again.
                        mainThread.interrupt();
                    }
                });
            } catch (InterruptedException expected) {
                System.out.println("alpha stops");
                stopped.countDown();
            }
            beta.get();
        } finally {
            background.shutdownNow();
        }
    }
}

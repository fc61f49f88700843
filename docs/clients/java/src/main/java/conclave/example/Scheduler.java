package conclave.example;

import java.util.concurrent.CompletableFuture;

/** Works on one machine at a time. Start it twice, or beside {@code conclavectl lock scheduler}. */
public final class Scheduler {
    static void work(Leader.Term term) throws InterruptedException {
        try {
            while (true) {
                System.out.println("working with token " + term.token());
                // This call throws when the thread is interrupted.
                Thread.sleep(1000);
            }
        } finally {
            System.out.println("stopped with token " + term.token());
        }
    }

    public static void main(String[] arguments) throws Exception {
        var mainThread = Thread.currentThread();
        var released = new CompletableFuture<Void>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            mainThread.interrupt();
            released.join();
        }));

        try (var client = Store.connect()) {
            Leader.lead(client, "scheduler", "process " + ProcessHandle.current().pid(), Scheduler::work);
        } catch (InterruptedException stopped) {
            // The process got TERM or INT.
        } finally {
            released.complete(null);
        }
    }
}

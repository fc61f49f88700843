package conclave.example;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;

/** Two services want one lock. The first loses its lease without noticing, and what it writes late is refused. */
public final class FencedLock {
    /** Stands for what the lock protects outside of the store: a database, a disk, another service. */
    static final class Ledger {
        private long greatest;

        /** Accepts a write unless it saw a greater token before. */
        boolean accepts(long token) {
            greatest = Math.max(greatest, token);
            return token == greatest;
        }
    }

    /** The token is the revision that created the holder's key. */
    record Holder(String name, ByteSequence key, long token) {}

    /** Waits for the lock, which goes with the session. */
    static Holder acquire(Client client, Store.Session session, String name) throws Exception {
        var key = client.getLockClient().lock(Store.bytes("locks/ledger"), session.lease).get().getKey();
        var found = client.getKVClient().get(key).get().getKvs();
        if (found.isEmpty()) {
            throw new IllegalStateException("the lock is lost already");
        }
        return new Holder(name, key, found.get(0).getCreateRevision());
    }

    /** Changes the ledger, and something in the store, which itself looks whether the holder's key is still there. */
    static void write(Client client, Ledger ledger, Holder holder) throws Exception {
        var holds = new Cmp(holder.key, Cmp.Op.EQUAL, CmpTarget.createRevision(holder.token));
        var put = Op.put(Store.bytes("ledger/last"), Store.bytes(holder.name), PutOption.DEFAULT);
        boolean inStore = client.getKVClient().txn().If(holds).Then(put).commit().get().isSucceeded();
        System.out.printf("%s writes: the ledger %s, the store %s%n",
            holder.name, ledger.accepts(holder.token) ? "accepts" : "refuses", inStore ? "accepts" : "refuses");
    }

    public static void main(String[] arguments) throws Exception {
        try (var client = Store.connect(); var session = new Store.Session(client, 10)) {
            var ledger = new Ledger();
            var paused = new Store.Session(client, 10);
            var first = acquire(client, paused, "first");
            write(client, ledger, first);
            // The first service now stands still for longer than its lease lives. Revoking the lease saves the wait.
            client.getLeaseClient().revoke(paused.lease).get();
            var second = acquire(client, session, "second");
            write(client, ledger, second);
            write(client, ledger, first);
        }
    }
}

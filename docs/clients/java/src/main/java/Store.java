import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdException;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.support.Observers;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import javax.net.ssl.SSLException;

/** What the programs share: a connection, and leases that are renewed. */
final class Store {
    private Store() {}

    /** A client that goes on with another member. The variables are those of etcdctl. */
    static Client connect() throws SSLException {
        var environment = System.getenv();
        var builder = Client.builder()
            .endpoints(environment.getOrDefault("ETCDCTL_ENDPOINTS", "http://127.0.0.1:2379").split(","))
            // Without pings, a watch never learns that the member's machine is gone.
            .keepaliveTime(Duration.ofSeconds(10))
            .keepaliveTimeout(Duration.ofSeconds(5))
            .keepaliveWithoutCalls(false)
            .interceptor(RunMarker.GRANT_WITH_ID);
        String authority = environment.get("ETCDCTL_CACERT");
        String certificate = environment.get("ETCDCTL_CERT");
        if (authority != null) {
            builder.sslContext(tls -> {
                tls.trustManager(new File(authority));
                if (certificate != null) {
                    tls.keyManager(new File(certificate), new File(environment.get("ETCDCTL_KEY")));
                }
            });
        }
        return builder.build();
    }

    /** A lease that is renewed until the session is closed. What hangs on it goes with it. */
    static final class Session implements AutoCloseable {
        final long lease;
        /** Completes some time after the lease is lost. That is too late to stop a leader, which needs {@link Leader}. */
        final CompletableFuture<Void> lost = new CompletableFuture<>();
        private final Client client;
        private final CloseableClient renewals;

        Session(Client client, int seconds) throws ExecutionException, InterruptedException {
            this.client = client;
            lease = client.getLeaseClient().grant(seconds).get().getID();
            renewals = client.getLeaseClient().keepAlive(lease, Observers.<LeaseKeepAliveResponse>builder()
                .onCompleted(() -> lost.complete(null))
                .onError(failure -> {
                    // After any other failure the client asks another member.
                    if (((EtcdException) failure).getErrorCode() == ErrorCode.NOT_FOUND) {
                        lost.complete(null);
                    }
                })
                .build());
        }

        @Override
        public void close() throws ExecutionException, InterruptedException {
            renewals.close();
            client.getLeaseClient().revoke(lease).get();
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }
}

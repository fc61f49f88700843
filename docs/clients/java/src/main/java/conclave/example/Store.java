package conclave.example;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.api.AuthenticateResponse;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdException;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.support.Observers;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import javax.net.ssl.SSLException;

/** What the programs share: a connection, and leases that are renewed. */
public final class Store {
    private Store() {}

    /** A client that goes on with another member. The variables are those of etcdctl. */
    public static Client connect() throws SSLException {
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
        String user = environment.getOrDefault("ETCDCTL_USER", "");
        if (!user.isEmpty()) {
            String password = environment.get("ETCDCTL_PASSWORD");
            String[] login = password == null ? user.split(":", 2) : new String[] {user, password};
            if (login.length < 2) {
                throw new IllegalArgumentException("ETCDCTL_USER must be NAME:PASSWORD, unless ETCDCTL_PASSWORD is set");
            }
            builder.user(bytes(login[0])).password(bytes(login[1])).authInterceptors(new AcceptAuthOff());
        }
        return builder.build();
    }

    /**
     * While authentication is off, a login fails, and the client would then fail every call. This gives it a token that is
     * ignored for now. Once authentication is on, that token is invalid, and the client logs in again.
     */
    private static final class AcceptAuthOff implements ClientInterceptor {
        @Override
        public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
            return new SimpleForwardingClientCall<>(next.newCall(method, options)) {
                @Override
                public void start(Listener<R> listener, Metadata headers) {
                    super.start(new SimpleForwardingClientCallListener<>(listener) {
                        @Override
                        @SuppressWarnings("unchecked")
                        public void onClose(Status status, Metadata trailers) {
                            boolean isOff = "etcdserver: authentication is not enabled".equals(status.getDescription());
                            if (isOff) {
                                onMessage((R) AuthenticateResponse.newBuilder().setToken("none").build());
                            }
                            super.onClose(isOff ? Status.OK : status, trailers);
                        }
                    }, headers);
                }
            };
        }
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

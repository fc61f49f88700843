import com.google.protobuf.ByteString;
import dev.conclave.v1.AcquireRequest;
import dev.conclave.v1.LockGrpc;
import dev.conclave.v1.ReleaseRequest;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.grpc.ManagedChannelBuilder;

/** Takes a lock through the generated conclave.v1 stubs, and reads its key through jetcd. */
public class GeneratedStubs {
  public static void main(String[] args) throws Exception {
    var channel = ManagedChannelBuilder.forTarget(args[0]).usePlaintext().build();
    try (var etcd = Client.builder().endpoints("http://" + args[0]).build()) {
      var locks = LockGrpc.newBlockingStub(channel);
      long lease = etcd.getLeaseClient().grant(600).get().getID();
      var name = ByteString.copyFromUtf8("java");
      var held = locks.acquire(AcquireRequest.newBuilder().setName(name).setSession(lease).setPlace(1).build());
      var stored = etcd.getKVClient().get(ByteSequence.from(held.getKey())).get().getKvs().get(0);
      var release = ReleaseRequest.newBuilder().setKey(held.getKey()).setToken(stored.getCreateRevision());
      System.out.println("token " + held.getToken() + ", released " + locks.release(release.build()).getReleased());
    } finally {
      channel.shutdownNow();
    }
  }
}

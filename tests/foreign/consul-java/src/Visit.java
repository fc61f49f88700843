import com.orbitz.consul.Consul;
import com.orbitz.consul.cache.KVCache;
import com.orbitz.consul.model.kv.Operation;
import com.orbitz.consul.model.kv.Verb;
import com.orbitz.consul.model.session.ImmutableSession;
import com.orbitz.consul.option.QueryOptions;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Uses services, keys and locks through a library that rejects any reply with a missing field. */
public class Visit {
  public static void main(String[] args) throws Exception {
    Consul consul = Consul.builder().withUrl(args[0]).withReadTimeoutMillis(60_000).build();
    try {
      services(consul);
      keys(consul);
      locks(consul);
      System.out.println("all calls succeeded");
    } finally {
      consul.destroy();
    }
  }

  static void services(Consul consul) throws Exception {
    var agent = consul.agentClient();
    agent.register(8080, 600L, "web", "web-1", List.of("blue"), Map.of("k", "v"));
    expect(0, consul.healthClient().getHealthyServiceInstances("web").getResponse().size());
    agent.pass("web-1");

    var instance = consul.healthClient().getHealthyServiceInstances("web").getResponse().get(0);
    expect(8080, instance.getService().getPort());
    expect(instance.getNode().getNode(), agent.getAgent().getConfig().getNodeName());
    expect("web", agent.getService("web-1", QueryOptions.BLANK).getResponse().getService());
    expect("passing", agent.getChecks().get("service:web-1").getStatus());
    expect(1, agent.getMembers().size());
    expect(true, consul.catalogClient().getNodes().getResponse().contains(instance.getNode()));
    expect(List.of("blue"), consul.catalogClient().getService("web").getResponse().get(0).getServiceTags());
    expect(1, consul.operatorClient().getRaftConfiguration().servers().size());
  }

  static void keys(Consul consul) throws Exception {
    var keys = consul.keyValueClient();
    var seen = new CountDownLatch(1);
    try (var cache = KVCache.newCache(keys, "config/")) {
      cache.addListener(values -> {
        if (values.containsKey("colour")) seen.countDown();
      });
      cache.start();
      expect(true, cache.awaitInitialized(30, TimeUnit.SECONDS));
      expect(true, keys.putValue("config/colour", "green"));
      expect(true, seen.await(30, TimeUnit.SECONDS));
    }

    keys.performTransaction(Operation.builder(Verb.SET).key("config/colour").value("red").build());
    expect("red", keys.getValueAsString("config/colour").orElseThrow());
  }

  static void locks(Consul consul) {
    var sessions = consul.sessionClient();
    var keys = consul.keyValueClient();
    var settings = ImmutableSession.builder().ttl("60s").build();
    String first = sessions.createSession(settings).getId();
    String second = sessions.createSession(settings).getId();

    expect(true, keys.acquireLock("lock", first));
    expect(false, keys.acquireLock("lock", second));
    expect(first, sessions.renewSession(first).orElseThrow().getId());
    expect(true, keys.releaseLock("lock", first));
    expect(true, keys.acquireLock("lock", second));
    sessions.destroySession(second);
    expect(false, keys.getSession("lock").isPresent());
  }

  static void expect(Object expected, Object found) {
    if (!expected.equals(found)) throw new AssertionError("expected " + expected + ", found " + found);
  }
}

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.queue.SimpleDistributedQueue;
import org.apache.curator.retry.RetryNTimes;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.Op;
import org.apache.zookeeper.OpResult;
import org.apache.zookeeper.ZooDefs.Ids;
import org.apache.zookeeper.ZooKeeper;

/** Runs Curator's recipes. Prints "ready", keeps working until the test creates /restarted, and prints "passed". */
public final class Recipes {
  private static final ExecutorService POOL = Executors.newCachedThreadPool();

  public static void main(String[] args) {
    try {
      List<CuratorFramework> clients = List.of(connect(args[0]), connect(args[0]), connect(args[0]));
      checkPlainClient(clients.get(0).getZookeeperClient().getZooKeeper());
      checkQueueAndBarrier(clients.get(0), clients.get(1));
      checkAcrossRestarts(clients);
      System.out.println("passed");
      System.exit(0);
    } catch (Exception error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  private static CuratorFramework connect(String servers) throws InterruptedException {
    CuratorFramework client = CuratorFrameworkFactory.newClient(servers, 40_000, 40_000, new RetryNTimes(1000, 50));
    client.start();
    client.blockUntilConnected();
    return client;
  }

  private static void checkPlainClient(ZooKeeper client) throws Exception {
    client.create("/private", null, Ids.CREATOR_ALL_ACL, CreateMode.EPHEMERAL);
    expect(client.getACL("/private", null).get(0).getId().getId().equals("ann"), "SASL names the user");
    List<OpResult> results = client.multi(List.of(Op.getData("/private"), Op.getChildren("/missing")));
    expect(((OpResult.GetDataResult) results.get(0)).getData() == null, "null data stays null");
    expect(results.get(1) instanceof OpResult.ErrorResult, "reads fail independently");
    client.create("/container", null, Ids.OPEN_ACL_UNSAFE, CreateMode.CONTAINER);
    CountDownLatch deleted = new CountDownLatch(1);
    client.exists("/container", event -> deleted.countDown());
    client.create("/container/ttl", null, Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT_WITH_TTL, null, 1);
    deleted.await();
    expect(client.exists("/container", false) == null, "the TTL node and then its container are deleted");
  }

  private static void checkQueueAndBarrier(CuratorFramework first, CuratorFramework second) throws Exception {
    first.create().forPath("/queue");
    first.create().forPath("/barrier");
    Future<byte[]> taken = POOL.submit(() -> {
      new DistributedDoubleBarrier(first, "/barrier", 2).enter();
      return new SimpleDistributedQueue(first, "/queue").take();
    });
    new DistributedDoubleBarrier(second, "/barrier", 2).enter();
    new SimpleDistributedQueue(second, "/queue").offer("job".getBytes());
    expect(new String(taken.get()).equals("job"), "the queue delivers");
  }

  private static void checkAcrossRestarts(List<CuratorFramework> clients) throws Exception {
    CuratorFramework first = clients.get(0);
    first.create().forPath("/counter", "0".getBytes());
    // As containers, these could be deleted between the creation of a parent and of its child.
    first.create().forPath("/lock");
    first.create().forPath("/election");
    LeaderLatch leader = new LeaderLatch(first, "/election", "leader");
    LeaderLatch successor = new LeaderLatch(clients.get(1), "/election", "successor");
    leader.start();
    leader.await();
    successor.start();
    LinkedBlockingQueue<String> cached = new LinkedBlockingQueue<>();
    CuratorCache cache = CuratorCache.build(first, "/counter");
    cache.listenable().addListener((type, before, after) -> cached.add(new String(after.getData())));
    cache.start();
    CountDownLatch restarted = new CountDownLatch(1);
    first.getZookeeperClient().getZooKeeper().exists("/restarted", event -> {
      if (event.getPath() != null) {
        restarted.countDown();
      }
    });
    List<Future<Integer>> counts = new ArrayList<>();
    clients.forEach(client -> counts.add(POOL.submit(incrementUntil(client, restarted))));

    System.out.println("ready");
    int total = 0;
    for (Future<Integer> count : counts) {
      total += count.get();
    }
    new InterProcessMutex(first, "/lock").acquire();
    expect(counter(first) == total, "the lock excludes other clients");
    expect(first.checkExists().forPath("/private") != null, "the session survives");
    int seen;
    do {
      seen = Integer.parseInt(cached.take());
    } while (seen < total);
    leader.close();
    successor.await();
  }

  /** Increments a counter that only the lock protects, and returns how often. */
  private static Callable<Integer> incrementUntil(CuratorFramework client, CountDownLatch stop) {
    return () -> {
      InterProcessMutex lock = new InterProcessMutex(client, "/lock");
      int count = 0;
      do {
        lock.acquire();
        client.setData().forPath("/counter", Integer.toString(counter(client) + 1).getBytes());
        lock.release();
        count++;
      } while (!stop.await(20, MILLISECONDS));
      return count;
    };
  }

  private static int counter(CuratorFramework client) throws Exception {
    return Integer.parseInt(new String(client.getData().forPath("/counter")));
  }

  private static void expect(boolean holds, String claim) {
    if (!holds) {
      throw new IllegalStateException("failed: " + claim);
    }
  }
}

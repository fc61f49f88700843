import java.time.Duration;
import java.util.BitSet;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.IntegerDeserializer;
import org.apache.kafka.common.serialization.IntegerSerializer;

/** Creates a topic, adds records to the first round's topic, and reads those of all rounds. Arguments: brokers, round. */
public final class Records {
  private static final int PER_ROUND = 1000;
  private static final String TOPIC = "round-0";

  public static void main(String[] args) throws Exception {
    int round = Integer.parseInt(args[1]);
    int total = (round + 1) * PER_ROUND;
    Map<String, Object> config = Map.of("bootstrap.servers", args[0], "acks", "all", "group.id", "group-" + round,
        "auto.offset.reset", "earliest", "default.api.timeout.ms", 240_000, "request.timeout.ms", 100_000);
    try (Admin admin = Admin.create(config)) {
      // Each round has one broker fewer.
      short brokers = (short) (3 - round);
      while (admin.describeCluster().nodes().get().size() != brokers) {
        Thread.sleep(200);
      }
      admin.createTopics(List.of(new NewTopic("round-" + round, 3, brokers))).all().get();
    }
    try (var producer = new KafkaProducer<>(config, new IntegerSerializer(), new IntegerSerializer())) {
      var numbers = IntStream.range(total - PER_ROUND, total);
      for (var sent : numbers.mapToObj(n -> producer.send(new ProducerRecord<>(TOPIC, n, n))).toList()) {
        sent.get();
      }
    }
    try (var consumer = new KafkaConsumer<>(config, new IntegerDeserializer(), new IntegerDeserializer())) {
      consumer.subscribe(List.of(TOPIC));
      BitSet seen = new BitSet();
      while (seen.nextClearBit(0) < total) {
        consumer.poll(Duration.ofSeconds(1)).forEach(record -> seen.set(record.value()));
      }
      System.out.println(seen.cardinality());
    }
  }
}

package billing;

import java.io.FileOutputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import org.apache.curator.framework.CuratorFramework;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.event.EventListener;
import org.springframework.integration.leader.event.OnGrantedEvent;
import org.springframework.integration.leader.event.OnRevokedEvent;
import org.springframework.integration.zookeeper.config.LeaderInitiatorFactoryBean;

/** Campaigns through Spring Integration, and appends the start and end of each term to the file "terms". */
@SpringBootApplication
public class Billing {
  public static void main(String[] args) {
    SpringApplication.run(Billing.class, args);
  }

  @Bean
  LeaderInitiatorFactoryBean leaderInitiator(CuratorFramework client) {
    return new LeaderInitiatorFactoryBean().setClient(client).setPath("/leaders").setRole("billing");
  }

  @EventListener(OnGrantedEvent.class)
  void begin() throws IOException {
    append("leads");
  }

  @EventListener(OnRevokedEvent.class)
  void end() throws IOException {
    append("resigned");
  }

  private static void append(String event) throws IOException {
    // Curator ends a term by interrupting its thread. Unlike a channel, this stream still writes then.
    try (var terms = new FileOutputStream("terms", true)) {
      terms.write((ProcessHandle.current().pid() + " " + event + "\n").getBytes(StandardCharsets.UTF_8));
    }
  }
}

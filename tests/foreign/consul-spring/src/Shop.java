package shop;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** Registers itself, and shows a setting and the healthy databases as Spring Cloud Consul sees them. */
@SpringBootApplication
@EnableScheduling
@RestController
public class Shop {
  private final Environment settings;
  private final DiscoveryClient discovery;

  Shop(Environment settings, DiscoveryClient discovery) {
    this.settings = settings;
    this.discovery = discovery;
  }

  public static void main(String[] args) {
    SpringApplication.run(Shop.class, args);
  }

  @GetMapping("/")
  String show() {
    var databases = discovery.getInstances("db").stream().map(ServiceInstance::getHost).sorted().toList();
    return settings.getProperty("motto") + " " + String.join(" ", databases);
  }

  /** Prints the instances that a caller of this service would get. */
  @Scheduled(fixedDelay = 1000)
  void printInstances() {
    var addresses = discovery.getInstances("shop").stream().map(shop -> shop.getHost() + ":" + shop.getPort());
    IO.println("instances: " + String.join(" ", addresses.toList()));
  }
}

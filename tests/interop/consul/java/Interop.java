// Tests unmodified Java clients of Consul against running servers: consul-client with its caches, and a Spring Boot
// application that takes its configuration from Consul and registers itself there. Interop HOST:PORT[,HOST:PORT...] [CHECK...]

import com.google.common.net.HostAndPort;
import com.orbitz.consul.Consul;
import com.orbitz.consul.cache.KVCache;
import com.orbitz.consul.cache.ServiceHealthCache;
import com.orbitz.consul.model.agent.ImmutableRegistration;
import com.orbitz.consul.model.agent.Registration;
import com.orbitz.consul.model.session.ImmutableSession;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.context.ConfigurableApplicationContext;

public class Interop {
    static final long PATIENCE_MS = 60_000;

    final String scope = "interop-" + Long.toHexString(System.nanoTime());
    final String[] hosts;
    final Consul one, other;

    Interop(String[] hosts) {
        this.hosts = hosts;
        one = connect(hosts[0]);
        other = connect(hosts[hosts.length - 1]);
    }

    static Consul connect(String host) {
        // The caches block for 10 s, which equals the default read timeout.
        return Consul.builder().withHostAndPort(HostAndPort.fromString(host)).withReadTimeoutMillis(20_000).build();
    }

    interface Check {
        void run() throws Exception;
    }

    static void want(boolean holds, String what) {
        if (!holds) throw new AssertionError(what);
    }

    static void eventually(String what, Callable<Boolean> condition) throws Exception {
        long end = System.currentTimeMillis() + PATIENCE_MS;
        while (!condition.call()) {
            want(System.currentTimeMillis() < end, what + " does not come about");
            Thread.sleep(20);
        }
    }

    void keys() throws Exception {
        var kv = one.keyValueClient();
        try (var cache = KVCache.newCache(other.keyValueClient(), scope + "/", 5)) {
            cache.start();
            want(kv.putValue(scope + "/a b", "ü"), "the key is written");
            eventually("the cache has the key", () -> cache.getMap().containsKey("a b"));
            want(kv.getValueAsString(scope + "/a b").get().equals("ü"), "the value is what was written");
            kv.putValue(scope + "/c", "");
            want(kv.getKeys(scope).equals(List.of(scope + "/a b", scope + "/c")), "both keys are listed");
            kv.deleteKeys(scope);
            eventually("the cache is empty", () -> cache.getMap().isEmpty());
            want(kv.getValue(scope + "/c").isEmpty(), "a deleted key is not there");
        }
    }

    void locks() {
        var ids = new ArrayList<String>();
        for (var client : List.of(one, other)) {
            var session = ImmutableSession.builder().name(scope).ttl("10s").lockDelay("0s").build();
            ids.add(client.sessionClient().createSession(session).getId());
        }
        String mine = ids.get(0), theirs = ids.get(1);
        want(one.keyValueClient().acquireLock(scope, "mine", mine), "a free lock is taken");
        want(!other.keyValueClient().acquireLock(scope, "theirs", theirs), "one that is held is not");
        want(other.keyValueClient().getSession(scope).get().equals(mine), "other clients see the holder");
        want(one.sessionClient().renewSession(mine).isPresent(), "a session is renewed");
        one.sessionClient().destroySession(mine);
        want(other.keyValueClient().acquireLock(scope, "theirs", theirs), "it is free when its session is gone");
        want(other.keyValueClient().releaseLock(scope, theirs), "it is given back");
        other.sessionClient().destroySession(theirs);
        one.keyValueClient().deleteKey(scope);
    }

    void services() throws Exception {
        var agent = one.agentClient();
        try (var cache = ServiceHealthCache.newCache(other.healthClient(), scope)) {
            cache.start();
            for (int port : new int[] {81, 82}) {
                agent.register(ImmutableRegistration.builder().name(scope).id(scope + port).port(port)
                    .check(Registration.RegCheck.ttl(600)).addTags("a").putMeta("k", "v").build());
                agent.pass(scope + port);
            }
            eventually("two healthy instances", () -> ports(cache).equals("[81, 82]"));
            agent.fail(scope + 81);
            eventually("one of them", () -> ports(cache).equals("[82]"));
            agent.toggleMaintenanceMode(scope + 82, true);
            eventually("none of them", () -> ports(cache).equals("[]"));
            agent.deregister(scope + 81);
            agent.deregister(scope + 82);
            want(!agent.isRegistered(scope + 82), "it is gone");
        }
    }

    static String ports(ServiceHealthCache cache) {
        var ports = new TreeSet<Integer>();
        cache.getMap().values().forEach(entry -> ports.add(entry.getService().getPort()));
        return ports.toString();
    }

    @EnableAutoConfiguration
    static class App {}

    void spring() throws Exception {
        String[] at = hosts[0].split(":");
        one.keyValueClient().putValue("config/" + scope + "/greeting", "hello");
        var settings = new ArrayList<String>();
        Map.of(
            "spring.application.name", scope, "spring.main.banner-mode", "off", "server.port", "0",
            "spring.config.import", "consul:", "spring.cloud.consul.host", at[0], "spring.cloud.consul.port", at[1],
            "spring.cloud.consul.discovery.hostname", "127.0.0.1", "spring.cloud.consul.discovery.query-passing", "true",
            "spring.cloud.consul.discovery.health-check-interval", "1s"
        ).forEach((name, value) -> settings.add("--" + name + "=" + value));
        ConfigurableApplicationContext app = SpringApplication.run(App.class, settings.toArray(String[]::new));
        try {
            want("hello".equals(app.getEnvironment().getProperty("greeting")), "it starts with its configuration");
            var discovery = app.getBean(DiscoveryClient.class);
            String port = app.getEnvironment().getProperty("local.server.port");
            eventually("it finds itself, well", () -> {
                var found = discovery.getInstances(scope);
                return found.size() == 1 && port.equals("" + found.get(0).getPort());
            });
            want(discovery.getServices().contains(scope), "it is among all services");
            other.keyValueClient().putValue("config/" + scope + "/greeting", "good day");
            eventually("it has the new configuration", () -> "good day".equals(app.getEnvironment().getProperty("greeting")));
        } finally {
            app.close();
        }
        want(other.healthClient().getAllServiceInstances(scope).getResponse().isEmpty(), "it has gone when it ends");
        one.keyValueClient().deleteKeys("config/" + scope);
    }

    public static void main(String[] arguments) {
        var names = List.of(arguments).subList(1, arguments.length);
        var interop = new Interop(arguments[0].split(","));
        var checks = new LinkedHashMap<String, Check>();
        checks.put("keys", interop::keys);
        checks.put("locks", interop::locks);
        checks.put("services", interop::services);
        checks.put("spring", interop::spring);
        boolean failed = !checks.keySet().containsAll(names);
        for (var check : checks.entrySet()) {
            if (!names.isEmpty() && !names.contains(check.getKey())) continue;
            long began = System.currentTimeMillis();
            try {
                check.getValue().run();
                System.out.printf("ok java %s (%.1f s)%n", check.getKey(), (System.currentTimeMillis() - began) / 1e3);
            } catch (Throwable why) {
                System.out.printf("FAILED java %s: %s%n", check.getKey(), why);
                why.printStackTrace();
                failed = true;
            }
        }
        System.exit(failed ? 1 : 0); // Do not wait for the libraries' threads.
    }
}

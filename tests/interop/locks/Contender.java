import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryForever;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.Watcher;
import org.apache.zookeeper.ZooKeeper;

/** Acquires and releases locks with Curator's InterProcessMutex. README.md describes the arguments and the output. */
public class Contender {
    /** This exceeds the checker's limit for a free lock, so that a retry cannot hide a lost event. */
    static final int LOCK_TIMEOUT_SECONDS = 8;

    /** A session that tells which server it uses. */
    static class Session extends ZooKeeper {
        Session(String servers, int timeoutMs, Watcher watcher) throws IOException {
            super(servers, timeoutMs, watcher);
        }

        /** The server's address, or null while the session is not connected. */
        String server() {
            SocketAddress address = testableRemoteSocketAddress();
            if (!getState().isConnected() || !(address instanceof InetSocketAddress server)) {
                return null;
            }
            return server.getAddress().getHostAddress() + ":" + server.getPort();
        }
    }

    static class Mutex extends InterProcessMutex {
        Mutex(CuratorFramework client, String path) {
            super(client, path);
        }

        /** The sequence number of the holder's znode, plus one, because 0 means that a token is unknown. */
        long token() {
            String path = getLockPath();
            return Long.parseLong(path.substring(path.length() - 10)) + 1;
        }
    }

    final int number;
    final String path;
    final int holdMs;
    final CuratorFramework client;
    volatile Session session;
    boolean isWaiting;

    Contender(int number, String servers, int ttlSeconds, int holdMs, String name) {
        this.number = number;
        this.path = "/" + name;
        this.holdMs = holdMs;
        this.client = CuratorFrameworkFactory.builder()
            .connectString(servers)
            .ensembleTracker(false)
            .sessionTimeoutMs(ttlSeconds * 1000)
            .connectionTimeoutMs(ttlSeconds * 1000)
            .retryPolicy(new RetryForever(100))
            .zookeeperFactory((hosts, timeoutMs, watcher, isReadOnly) -> session = new Session(hosts, timeoutMs, watcher))
            .build();
        client.getConnectionStateListenable().addListener((source, state) -> reportServer());
    }

    public static void main(String[] args) {
        for (int number = 0; number + 3 < args.length; number++) {
            var contender = new Contender(number, args[0], Integer.parseInt(args[1]), Integer.parseInt(args[2]), args[number + 3]);
            new Thread(contender::run).start();
        }
    }

    static long now() {
        return ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
    }

    void report(String event) {
        System.out.println(now() + " " + number + " " + event);
    }

    /** Reports where the contender waits. Curator changes its server, and even its session, within one attempt. */
    synchronized void reportServer() {
        if (isWaiting) {
            String server = session.server();
            report(server == null ? "idle" : "wait " + Long.toHexString(session.getSessionId()) + " " + server);
        }
    }

    synchronized void beginWaiting() {
        isWaiting = true;
        reportServer();
    }

    synchronized void endWaiting(String event) {
        isWaiting = false;
        report(event);
    }

    void run() {
        client.start();
        try {
            createParent();
            while (true) {
                attempt();
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    /** Curator would create a container, whose sequence numbers start again when it is removed. */
    void createParent() throws Exception {
        try {
            client.create().forPath(path);
        } catch (KeeperException.NodeExistsException expected) {
            // Another contender was first.
        }
    }

    void attempt() throws Exception {
        Mutex mutex = new Mutex(client, path);
        Session firstSession = session;

        beginWaiting();
        if (!mutex.acquire(LOCK_TIMEOUT_SECONDS, TimeUnit.SECONDS)) {
            endWaiting("idle");
            return;
        }
        endWaiting("acquired " + mutex.token());

        Thread.sleep(holdMs);
        report("release " + liveUntil(firstSession));
        mutex.release();
    }

    /** The current time, if a later write proves that the session is live, or else 0. */
    long liveUntil(Session owner) throws Exception {
        long time = now();
        client.setData().forPath(path);
        return session == owner ? time : 0;
    }
}

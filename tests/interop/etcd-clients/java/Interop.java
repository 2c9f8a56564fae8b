import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.CampaignResponse;
import io.etcd.jetcd.kv.DeleteResponse;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.kv.PutResponse;
import io.etcd.jetcd.kv.TxnResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.lease.LeaseTimeToLiveResponse;
import io.etcd.jetcd.lock.LockResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** jetcd against a server: Interop HOST:PORT[,...]. */
public class Interop {
    interface Check {
        void run(String root) throws Exception;
    }

    /** A timeout in seconds that is long enough for a slow machine. */
    static final int PATIENCE = 30;

    static Client client;
    static boolean failed;

    public static void main(String[] args) throws Exception {
        client = Client.builder()
            .endpoints(Stream.of(args[0].split(",")).map(host -> "http://" + host).toArray(String[]::new))
            .build();
        check("keys", Interop::keys);
        check("transactions", Interop::transactions);
        check("watches", Interop::watches);
        check("leases", Interop::leases);
        check("expiry", Interop::expiry);
        check("locks", Interop::locks);
        check("elections", Interop::elections);
        check("members", Interop::members);
        System.out.flush();
        Runtime.getRuntime().halt(failed ? 1 : 0); // Do not wait for jetcd's threads.
    }

    static void check(String name, Check check) {
        long began = System.nanoTime();
        try {
            check.run("interop-" + UUID.randomUUID() + "/");
            System.out.printf("ok java %s (%.1f s)%n", name, (System.nanoTime() - began) / 1e9);
        } catch (Throwable why) {
            failed = true;
            System.out.println("FAILED java " + name + ": " + why);
            why.printStackTrace();
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    static <T> T wait(CompletableFuture<T> future) throws Exception {
        return future.get(PATIENCE, TimeUnit.SECONDS);
    }

    static void same(Object got, Object want) {
        if (!Objects.equals(got, want)) {
            throw new AssertionError(got + " came, not " + want);
        }
    }

    static void eventually(BooleanSupplier condition) throws Exception {
        for (long until = System.nanoTime() + TimeUnit.SECONDS.toNanos(PATIENCE); !condition.getAsBoolean(); ) {
            if (System.nanoTime() > until) {
                throw new AssertionError("it did not come about");
            }
            Thread.sleep(20);
        }
    }

    static String values(List<KeyValue> found) {
        return found.stream().map(kv -> kv.getValue().toString()).collect(Collectors.joining(" "));
    }

    static void keys(String root) throws Exception {
        KV kv = client.getKVClient();
        ByteSequence key = bytes(root + "k");
        same(wait(kv.get(key)).getCount(), 0L);
        PutResponse first = wait(kv.put(key, bytes("one")));
        PutResponse second = wait(kv.put(key, bytes("two"), PutOption.builder().withPrevKV().build()));
        same(second.getPrevKv().getValue().toString(), "one");
        KeyValue found = wait(kv.get(key)).getKvs().get(0);
        same(found.getVersion(), 2L);
        same(found.getCreateRevision(), first.getHeader().getRevision());
        same(found.getModRevision(), second.getHeader().getRevision());
        for (int n = 0; n < 5; n++) {
            wait(kv.put(bytes(root + n), bytes("" + (9 - n))));
        }
        GetResponse sorted = wait(kv.get(bytes(root), GetOption.builder().isPrefix(true).withLimit(3)
            .withSortField(GetOption.SortTarget.VALUE).withSortOrder(GetOption.SortOrder.ASCEND).build()));
        same(values(sorted.getKvs()) + " " + sorted.getCount() + " " + sorted.isMore(), "5 6 7 6 true");
        DeleteResponse gone = wait(kv.delete(bytes(root), DeleteOption.builder().isPrefix(true).withPrevKV(true).build()));
        same(gone.getDeleted() + " " + gone.getPrevKvs().size(), "6 6");
    }

    static void transactions(String root) throws Exception {
        KV kv = client.getKVClient();
        ByteSequence key = bytes(root + "k");
        Cmp isNew = new Cmp(key, Cmp.Op.EQUAL, CmpTarget.createRevision(0));
        for (boolean first : new boolean[] {true, false}) {
            TxnResponse done = wait(kv.txn().If(isNew)
                .Then(Op.put(key, bytes("1"), PutOption.DEFAULT))
                .Else(Op.get(key, GetOption.DEFAULT), Op.delete(key, DeleteOption.DEFAULT)).commit());
            same(done.isSucceeded(), first);
            same(done.getPutResponses().size(), first ? 1 : 0);
            if (!first) {
                same(values(done.getGetResponses().get(0).getKvs()), "1");
                same(done.getDeleteResponses().get(0).getDeleted(), 1L);
            }
        }
        same(wait(kv.get(key)).getCount(), 0L);
    }

    static void watches(String root) throws Exception {
        KV kv = client.getKVClient();
        List<String> heard = new CopyOnWriteArrayList<>();
        List<Throwable> errors = new CopyOnWriteArrayList<>();
        Watch.Listener listener = Watch.listener(response -> {
            for (WatchEvent event : response.getEvents()) {
                heard.add(event.getEventType() + " " + event.getKeyValue().getValue() + " " + event.getPrevKV().getValue());
            }
        }, errors::add);
        long began = wait(kv.put(bytes(root + "a"), bytes("0"))).getHeader().getRevision();
        WatchOption option = WatchOption.builder().isPrefix(true).withPrevKV(true).withRevision(began).build();
        Watch.Watcher watcher = client.getWatchClient().watch(bytes(root), option, listener);
        wait(kv.put(bytes(root + "a"), bytes("1")));
        wait(kv.delete(bytes(root + "a")));
        eventually(() -> heard.size() == 3);
        same(heard, List.of("PUT 0 ", "PUT 1 0", "DELETE  1"));
        watcher.close();
        wait(kv.put(bytes(root + "a"), bytes("2")));
        Thread.sleep(200);
        same(heard.size(), 3);
        same(errors, List.of());
        wait(kv.compact(began + 2));
        client.getWatchClient().watch(bytes(root), option, listener);
        eventually(() -> errors.size() == 1);
        same(errors.get(0).getClass().getSimpleName(), "CompactedException");
    }

    static void leases(String root) throws Exception {
        KV kv = client.getKVClient();
        long lease = wait(client.getLeaseClient().grant(60)).getID();
        wait(kv.put(bytes(root), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
        same(wait(client.getLeaseClient().keepAliveOnce(lease)).getTTL(), 60L);
        LeaseTimeToLiveResponse left =
            wait(client.getLeaseClient().timeToLive(lease, LeaseOption.builder().withAttachedKeys().build()));
        same(left.getGrantedTTL() + " " + left.getKeys(), "60 [" + root + "]");
        wait(client.getLeaseClient().revoke(lease));
        same(wait(kv.get(bytes(root))).getCount(), 0L);
    }

    /** The client keeps one lease alive and lets another expire. */
    static void expiry(String root) throws Exception {
        KV kv = client.getKVClient();
        List<LeaseKeepAliveResponse> renewals = new CopyOnWriteArrayList<>();
        long kept = wait(client.getLeaseClient().grant(3)).getID();
        long left = wait(client.getLeaseClient().grant(3)).getID();
        CloseableClient keeper = client.getLeaseClient().keepAlive(kept, Observers.observer(renewals::add));
        wait(kv.put(bytes(root + "kept"), bytes("kept"), PutOption.builder().withLeaseId(kept).build()));
        wait(kv.put(bytes(root + "left"), bytes("left"), PutOption.builder().withLeaseId(left).build()));
        GetOption all = GetOption.builder().isPrefix(true).build();
        Thread.sleep(2000);
        same(values(wait(kv.get(bytes(root), all)).getKvs()), "kept left");
        Thread.sleep(4000);
        same(values(wait(kv.get(bytes(root), all)).getKvs()), "kept");
        same(renewals.size() >= 3, true);
        keeper.close();
        eventually(() -> {
            try {
                return wait(kv.get(bytes(root), all)).getCount() == 0;
            } catch (Exception why) {
                throw new AssertionError(why);
            }
        });
    }

    static void locks(String root) throws Exception {
        long one = wait(client.getLeaseClient().grant(60)).getID();
        long two = wait(client.getLeaseClient().grant(60)).getID();
        LockResponse held = wait(client.getLockClient().lock(bytes(root), one));
        CompletableFuture<LockResponse> waiting = client.getLockClient().lock(bytes(root), two);
        Thread.sleep(300);
        same(waiting.isDone(), false);
        wait(client.getLockClient().unlock(held.getKey()));
        wait(client.getLockClient().unlock(wait(waiting).getKey()));
    }

    static void elections(String root) throws Exception {
        Election election = client.getElectionClient();
        long one = wait(client.getLeaseClient().grant(60)).getID();
        long two = wait(client.getLeaseClient().grant(60)).getID();
        CampaignResponse won = wait(election.campaign(bytes(root), one, bytes("one")));
        CompletableFuture<CampaignResponse> waiting = election.campaign(bytes(root), two, bytes("two"));
        same(wait(election.leader(bytes(root))).getKv().getValue().toString(), "one");
        wait(election.proclaim(won.getLeader(), bytes("still one")));
        same(wait(election.leader(bytes(root))).getKv().getValue().toString(), "still one");
        same(waiting.isDone(), false);
        wait(election.resign(won.getLeader()));
        wait(waiting);
        same(wait(election.leader(bytes(root))).getKv().getValue().toString(), "two");
    }

    static void members(String root) throws Exception {
        var members = wait(client.getClusterClient().listMember()).getMembers();
        for (var member : members) {
            var status = wait(client.getMaintenanceClient().statusMember(member.getClientURIs().get(0).toString()));
            same(members.stream().anyMatch(one -> one.getId() == status.getLeader()), true);
        }
    }
}

import io.aeron.cluster.client.AeronCluster;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.StandardSocketOptions;
import java.nio.ByteBuffer;
import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import org.agrona.collections.Int2ObjectHashMap;
import org.agrona.concurrent.UnsafeBuffer;

/** Passes loadgen's frames to the leader through shared memory, in one session. The second half of an id names the connection. */
final class FrontEnd {
    private record Connection(int id, SocketChannel socket, ByteBuffer in, ByteBuffer out) {}

    private final Int2ObjectHashMap<Connection> connections = new Int2ObjectHashMap<>();
    private final UnsafeBuffer frames = new UnsafeBuffer();
    private AeronCluster cluster;

    void run(String aeronDir, InetSocketAddress address) throws IOException {
        cluster = AeronCluster.connect(new AeronCluster.Context().aeronDirectoryName(aeronDir).ingressChannel("aeron:ipc")
            .egressChannel("aeron:ipc").messageTimeoutNs(60_000_000_000L).egressListener((session, time, in, at, length, header) -> {
                var connection = connections.get(in.getInt(at + 4));
                for (int end = at + length; connection != null && at < end; at += 8)
                    connection.out.putLong(Long.reverseBytes(in.getLong(at))).put((byte) 1);
            }));
        var selector = Selector.open();
        var listener = ServerSocketChannel.open().bind(address, 1024);
        listener.configureBlocking(false).register(selector, SelectionKey.OP_ACCEPT);
        Files.writeString(Path.of("leader"), "");
        var idle = Member.idle();
        for (int nextId = 0; ; ) {
            int work = selector.selectNow();
            for (var key : selector.selectedKeys()) {
                if (key.attachment() instanceof Connection connection) {
                    read(connection);
                    continue;
                }
                var socket = listener.accept().setOption(StandardSocketOptions.TCP_NODELAY, true);
                var in = ByteBuffer.allocateDirect(Member.FRAMES_MAX * Member.FRAME);
                connections.put(++nextId, new Connection(nextId, socket, in, ByteBuffer.allocateDirect(1 << 20)));
                socket.configureBlocking(false).register(selector, SelectionKey.OP_READ, connections.get(nextId));
            }
            selector.selectedKeys().clear();
            while (cluster.pollEgress() > 0) work++;
            connections.values().forEach(FrontEnd::write);
            idle.idle(work);
        }
    }

    /** Offers all frames that have arrived together as one message. */
    private void read(Connection connection) throws IOException {
        try {
            if (connection.socket.read(connection.in) < 0) throw new IOException("closed");
        } catch (IOException closed) {
            connections.remove(connection.id).socket.close();
            return;
        }
        int length = connection.in.position() / Member.FRAME * Member.FRAME;
        frames.wrap(connection.in);
        for (int at = 0; at < length; at += Member.FRAME) frames.putInt(at + 4, connection.id);
        while (length > 0 && cluster.offer(frames, 0, length) < 0) {
            cluster.pollEgress();
            Thread.yield();
        }
        connection.in.flip().position(length).compact();
    }

    private static void write(Connection connection) {
        if (connection.out.position() == 0) return;
        try {
            connection.socket.write(connection.out.flip());
            connection.out.compact();
        } catch (IOException closed) {
            connection.out.clear();
        }
    }
}

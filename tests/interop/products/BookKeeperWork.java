import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.bookkeeper.client.BookKeeper;
import org.apache.bookkeeper.client.BookKeeper.DigestType;
import org.apache.bookkeeper.client.BookKeeperAdmin;
import org.apache.bookkeeper.client.LedgerHandle;
import org.apache.bookkeeper.conf.ClientConfiguration;
import org.apache.bookkeeper.conf.ServerConfiguration;

/** The client of bookkeeper.py: BookKeeperWork PORT URI, or BookKeeperWork format URI */
class BookKeeperWork {
    static final byte[] PASSWORD = {};

    public static void main(String[] args) throws Exception {
        if (args[0].equals("format")) {
            var settings = new ServerConfiguration();
            settings.setMetadataServiceUri(args[1]);
            System.exit(BookKeeperAdmin.initNewCluster(settings) ? 0 : 1);
        }
        var client = new BookKeeper(new ClientConfiguration().setMetadataServiceUri(args[1]));
        var open = client.createLedger(3, 3, 2, DigestType.CRC32, PASSWORD);
        var closed = new CopyOnWriteArrayList<Long>();
        Operations.serve(args[0], Map.of(
            "append", number -> open.addEntry(String.valueOf(number).getBytes()),
            "create", number -> {
                try (var ledger = client.createLedger(3, 3, 2, DigestType.CRC32, PASSWORD)) {
                    ledger.addEntry(String.valueOf(number).getBytes());
                    return closed.add(ledger.getId());
                }
            },
            "entries", number -> entries(open),
            "ledgers", number -> {
                var values = new ArrayList<String>();
                for (long id : closed) {
                    try (var ledger = client.openLedger(id, DigestType.CRC32, PASSWORD)) {
                        values.addAll(entries(ledger));
                    }
                }
                return values;
            }));
    }

    static List<String> entries(LedgerHandle ledger) throws Exception {
        var entries = Collections.list(ledger.readEntries(0, ledger.getLastAddConfirmed()));
        return entries.stream().map(entry -> new String(entry.getEntry())).toList();
    }
}

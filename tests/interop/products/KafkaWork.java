import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.IntegerDeserializer;
import org.apache.kafka.common.serialization.IntegerSerializer;
import org.apache.zookeeper.ZooKeeper;

/** The client of kafka.py: KafkaWork PORT BROKERS ZOOKEEPER */
class KafkaWork {
    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[1]);
        var admin = Admin.create(settings);
        while (admin.describeCluster().nodes().get().size() < 3) Thread.sleep(200);
        admin.createTopics(List.of(new NewTopic("records", 1, (short) 3))).all().get();
        var producer = new KafkaProducer<>(settings, new IntegerSerializer(), new IntegerSerializer());
        Operations.serve(args[0], Map.of(
            "produce", number -> producer.send(new ProducerRecord<>("records", number)).get(),
            "create", number -> admin.createTopics(List.of(new NewTopic("topic-" + number, 1, (short) 3))).all().get(),
            "records", number -> records(settings),
            "topics", number -> {
                var zooKeeper = new ZooKeeper(args[2], 30_000, event -> {});
                zooKeeper.sync("/", (code, path, context) -> {}, null);
                var names = zooKeeper.getChildren("/brokers/topics", false);
                names.retainAll(admin.listTopics().names().get());
                return names;
            }));
    }

    static List<Integer> records(Map<String, Object> settings) {
        try (var consumer = new KafkaConsumer<>(settings, new IntegerDeserializer(), new IntegerDeserializer())) {
            var partition = new TopicPartition("records", 0);
            consumer.assign(List.of(partition));
            consumer.seek(partition, 0);
            long end = consumer.endOffsets(List.of(partition)).get(partition);
            var values = new ArrayList<Integer>();
            while (consumer.position(partition) < end) {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> values.add(record.value()));
            }
            return values;
        }
    }
}

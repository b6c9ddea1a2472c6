import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.common.serialization.*;
import org.springframework.kafka.core.*;
import org.springframework.kafka.listener.*;
import org.springframework.kafka.transaction.KafkaTransactionManager;

/** Copies a topic in transactions, and rolls some back: Copy BOOTSTRAP copy INPUT OUTPUT. */
public class Copy {
    public static void main(String[] args) throws Exception {
        var producers = new DefaultKafkaProducerFactory<>(
            Map.of("bootstrap.servers", args[0]), new StringSerializer(), new StringSerializer());
        producers.setTransactionIdPrefix(args[2]);
        // Fences the last instance, whose transaction would otherwise hold back the offsets until its timeout.
        producers.createProducer().close();
        var consumers = new DefaultKafkaConsumerFactory<>(
            Map.of("bootstrap.servers", args[0], "group.id", args[2], "auto.offset.reset", "earliest",
                "isolation.level", "read_committed", "session.timeout.ms", "6000"),
            new StringDeserializer(), new StringDeserializer());
        var template = new KafkaTemplate<>(producers);
        var calls = new AtomicInteger();
        var properties = new ContainerProperties(args[2]);
        properties.setKafkaAwareTransactionManager(new KafkaTransactionManager<>(producers));
        properties.setMessageListener((MessageListener<String, String>) record -> {
            template.send(args[3], record.value()).join();
            if (calls.incrementAndGet() % 100 == 0) throw new IllegalStateException("a deliberate rollback");
        });
        var container = new KafkaMessageListenerContainer<>(consumers, properties);
        container.start();
        while (container.isRunning()) Thread.sleep(100);
        System.exit(1);
    }
}

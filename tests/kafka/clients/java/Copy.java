import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Copies a topic in transactions, and aborts others in between: Copy BOOTSTRAP copy INPUT OUTPUT. */
public class Copy {
    public static void main(String[] args) {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> { error.printStackTrace(); System.exit(1); });
        String input = args[2], output = args[3];
        var producer = new KafkaProducer<>(
            Map.of("bootstrap.servers", args[0], "transactional.id", input), new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        var consumer = new KafkaConsumer<>(
            Map.of("bootstrap.servers", args[0], "group.id", input, "auto.offset.reset", "earliest",
                "enable.auto.commit", "false", "isolation.level", "read_committed", "session.timeout.ms", "6000"),
            new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(input));
        while (true) {
            var records = consumer.poll(Duration.ofMillis(100));
            if (records.isEmpty()) continue;
            producer.beginTransaction();
            producer.send(new ProducerRecord<>(output, "aborted"));
            producer.flush();
            producer.abortTransaction();
            producer.beginTransaction();
            for (var record : records) producer.send(new ProducerRecord<>(output, record.value()));
            producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
            producer.commitTransaction();
        }
    }
}

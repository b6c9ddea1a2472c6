import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** The adapter of the Java client: Client BOOTSTRAP MODE TOPIC ARGUMENT. */
public class Client {
    public static void main(String[] args) throws Exception {
        String mode = args[1], topic = args[2], argument = args[3];
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", args[0]));
        var input = new BufferedReader(new InputStreamReader(System.in));
        if (mode.equals("produce")) {
            settings.put("compression.type", argument);
            try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
                var records = input.lines().map(line -> line.split(" "))
                    .map(r -> new ProducerRecord<>(topic, r[0], r[1]));
                for (var sent : records.map(producer::send).toList()) sent.get();
            }
            return;
        }
        settings.put("auto.offset.reset", "earliest");
        if (mode.equals("group")) settings.put("group.id", argument);
        var closed = new FutureTask<>(input::read);
        var watcher = new Thread(closed);
        watcher.setDaemon(true);
        watcher.start();
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            if (mode.equals("group")) consumer.subscribe(List.of(topic));
            else consumer.assign(IntStream.range(0, Integer.parseInt(argument))
                .mapToObj(p -> new TopicPartition(topic, p)).toList());
            while (!closed.isDone()) {
                for (var record : consumer.poll(Duration.ofMillis(100))) {
                    System.out.println(record.partition() + " " + record.offset() + " " + record.value());
                }
            }
        }
    }
}

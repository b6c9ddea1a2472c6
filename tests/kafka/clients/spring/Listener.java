import java.util.Map;
import org.apache.kafka.common.serialization.*;
import org.springframework.kafka.core.*;
import org.springframework.kafka.listener.*;
import org.springframework.util.backoff.FixedBackOff;

/** Prints the numbers of a topic, and sends other values to TOPIC-dlt: Listener BOOTSTRAP TOPIC. */
public class Listener {
    public static void main(String[] args) throws Exception {
        var producers = new DefaultKafkaProducerFactory<>(
            Map.of("bootstrap.servers", args[0]), new StringSerializer(), new StringSerializer());
        var consumers = new DefaultKafkaConsumerFactory<>(
            Map.of("bootstrap.servers", args[0], "group.id", args[1], "auto.offset.reset", "earliest"),
            new StringDeserializer(), new StringDeserializer());
        var properties = new ContainerProperties(args[1]);
        // The exception quotes the value, so the headers of its dead letter are larger than the record.
        properties.setMessageListener(
            (MessageListener<String, String>) record -> System.out.println(Integer.parseInt(record.value())));
        var container = new KafkaMessageListenerContainer<>(consumers, properties);
        var recoverer = new DeadLetterPublishingRecoverer(new KafkaTemplate<>(producers));
        container.setCommonErrorHandler(new DefaultErrorHandler(recoverer, new FixedBackOff(0, 1)));
        container.start();
        System.in.read();
        container.stop();
    }
}

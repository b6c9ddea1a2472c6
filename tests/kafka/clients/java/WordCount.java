import java.util.*;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;

/** Counts words with Kafka Streams: WordCount BOOTSTRAP INPUT OUTPUT STATE_DIRECTORY GUARANTEE. */
public class WordCount {
    public static void main(String[] args) {
        var builder = new StreamsBuilder();
        var text = Serdes.String();
        builder.stream(args[1], Consumed.with(text, text))
            .flatMapValues(line -> List.of(line.split(",")))
            .groupBy((key, word) -> word, Grouped.with(text, text))
            .count()
            .toStream()
            .mapValues(count -> count.toString())
            .to(args[2], Produced.with(text, text));
        // The two times shorten the waits for results and for the eviction of a killed instance. Without a cache,
        // every count is a result.
        var settings = Map.of("bootstrap.servers", args[0], "application.id", args[1], "state.dir", args[3],
            "commit.interval.ms", "500", "session.timeout.ms", "10000", "processing.guarantee", args[4],
            "statestore.cache.max.bytes", args[4].equals("at_least_once") ? "10485760" : "0");
        new KafkaStreams(builder.build(), new StreamsConfig(settings)).start();
    }
}

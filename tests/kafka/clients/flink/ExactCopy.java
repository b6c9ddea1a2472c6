import java.util.*;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies a topic with Flink, exactly once: ExactCopy BOOTSTRAP INPUT OUTPUT CHECKPOINTS [CHECKPOINT_TO_RESUME]. */
public class ExactCopy {
    public static void main(String[] args) throws Exception {
        var settings = new HashMap<>(Map.of("rest.bind-address", "127.0.0.1", "rest.bind-port", "0",
            "execution.checkpointing.dir", "file://" + args[3],
            "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"));
        if (args.length > 4) settings.put("execution.state-recovery.path", "file://" + args[4]);
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(settings));
        var source = KafkaSource.<String>builder().setBootstrapServers(args[0]).setTopics(args[1]).setGroupId(args[1])
            .setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var records = KafkaRecordSerializationSchema.builder().setTopic(args[2])
            .setValueSerializationSchema(new SimpleStringSchema()).build();
        var sink = KafkaSink.<String>builder().setBootstrapServers(args[0]).setRecordSerializer(records)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE).setTransactionalIdPrefix(args[1]).build();
        flink.enableCheckpointing(500).fromSource(source, WatermarkStrategy.noWatermarks(), "input").sinkTo(sink);
        flink.execute();
    }
}

import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies a topic in upper case with Flink, at least once: Upper BOOTSTRAP INPUT OUTPUT. */
public class Upper {
    public static void main(String[] args) throws Exception {
        var settings = Configuration.fromMap(Map.of("rest.bind-address", "127.0.0.1", "rest.bind-port", "0"));
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, settings).enableCheckpointing(500);
        var source = KafkaSource.<String>builder().setBootstrapServers(args[0]).setTopics(args[1]).setGroupId(args[1])
            .setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var records = KafkaRecordSerializationSchema.builder().setTopic(args[2])
            .setValueSerializationSchema(new SimpleStringSchema()).build();
        var sink = KafkaSink.<String>builder().setBootstrapServers(args[0]).setRecordSerializer(records)
            .setDeliveryGuarantee(DeliveryGuarantee.AT_LEAST_ONCE).build();
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "input").map(String::toUpperCase).sinkTo(sink);
        flink.execute();
    }
}

import java.util.*;
import org.apache.spark.sql.*;

/** Prints the values from FIRST on, then those from FIRST to before END: Window BOOTSTRAP TOPIC FIRST END. */
public class Window {
    public static void main(String[] args) {
        var spark = SparkSession.builder().master("local[2]").config("spark.ui.enabled", false)
            .config("spark.driver.host", "127.0.0.1").config("spark.driver.bindAddress", "127.0.0.1").getOrCreate();
        for (var end : List.of(Map.<String, String>of(), Map.of("endingTimestamp", args[3]))) {
            var rows = spark.read().format("kafka").option("kafka.bootstrap.servers", args[0])
                .option("subscribe", args[1]).option("startingTimestamp", args[2]).options(end).load();
            var values = rows.selectExpr("cast(value as string)").as(Encoders.STRING()).collectAsList();
            System.out.println(String.join(" ", values));
        }
        spark.stop();
    }
}

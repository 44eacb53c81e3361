import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.util.Properties;

import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.errors.InvalidStateStoreException;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/** A KTable of a feed's topic. Each second, it replaces a file with the table's keys and rows. */
public final class FeedTable {
    /** Arguments: brokers, application id, topic, folder for state, file for the rows. */
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("application.id", args[1]);
        settings.put("state.dir", args[3]);
        var builder = new StreamsBuilder();
        builder.table(args[2], Consumed.with(Serdes.String(), Serdes.String()), Materialized.as("rows"));
        var streams = new KafkaStreams(builder.build(), settings);
        streams.start();
        while (!streams.state().hasStartedOrFinishedShuttingDown()) {
            Thread.sleep(1000);
            try {
                var draft = Files.writeString(Path.of(args[4] + ".new"), lines(streams));
                Files.move(draft, Path.of(args[4]), StandardCopyOption.ATOMIC_MOVE);
            } catch (InvalidStateStoreException rebalancing) {
                System.err.println(rebalancing.getMessage());
            }
        }
    }

    private static String lines(KafkaStreams streams) {
        var type = QueryableStoreTypes.<String, String>keyValueStore();
        var lines = new StringBuilder();
        try (var rows = streams.store(StoreQueryParameters.fromNameAndType("rows", type)).all()) {
            rows.forEachRemaining(row -> lines.append(row.key + " " + row.value + "\n"));
        }
        return lines.toString();
    }
}

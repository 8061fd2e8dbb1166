import java.util.Properties;
import java.util.concurrent.CountDownLatch;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;

/** Copies a topic exactly once. The arguments are the brokers, both topics, and their length. */
public class Copy {
    public static void main(String[] arguments) throws InterruptedException {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("application.id", arguments[2]);
        settings.put("state.dir", "state");
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("num.stream.threads", 2);
        settings.put("commit.interval.ms", 1000);
        // These are librdkafka's sizes.
        settings.put("producer.batch.size", 1_000_000);
        settings.put("consumer.max.poll.records", 10_000);
        settings.put("default.key.serde", Serdes.ByteArraySerde.class);
        settings.put("default.value.serde", Serdes.ByteArraySerde.class);

        CountDownLatch unread = new CountDownLatch(Integer.parseInt(arguments[3]));
        StreamsBuilder builder = new StreamsBuilder();
        builder.stream(arguments[1]).peek((key, value) -> unread.countDown()).to(arguments[2]);
        // Closing commits the last transaction.
        try (KafkaStreams streams = new KafkaStreams(builder.build(), settings)) {
            streams.start();
            unread.await();
        }
    }
}

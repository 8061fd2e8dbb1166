import java.lang.management.ManagementFactory;
import java.nio.file.Files;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;

/**
 * Keyed counts with a checkpoint each second, as dataflow_vs_timely.rs has them: `Count MILLIONS KEYS`.
 * Prints the CPU seconds and the seconds for these records, and how many checkpoints completed.
 *
 * <p>A warm JVM counts a fifth of the records and then all of them. The difference between the two
 * jobs, scaled to all records, leaves out the start of a job and the first use of each key.
 */
public final class Count {
    private static final AtomicInteger COMPLETED = new AtomicInteger();

    public static void main(String[] arguments) throws Exception {
        long records = Long.parseLong(arguments[0]) * 1_000_000;
        long keys = Long.parseLong(arguments[1]);
        long fewer = records / 5;
        // This job only warms the JVM up.
        count(fewer / 2, keys);
        Cost shortJob = measure(fewer, keys);
        COMPLETED.set(0);
        Cost longJob = measure(records, keys);
        double scale = (double) records / (records - fewer);
        double cpuSeconds = (longJob.cpuSeconds() - shortJob.cpuSeconds()) * scale;
        double seconds = (longJob.seconds() - shortJob.seconds()) * scale;
        System.out.printf("%.3f %.3f %d%n", cpuSeconds, seconds, COMPLETED.get());
        System.exit(0);
    }

    private record Cost(double cpuSeconds, double seconds) {}

    private static Cost measure(long records, long keys) throws Exception {
        System.gc();
        long began = System.nanoTime();
        long cpu = cpuNanos();
        count(records, keys);
        return new Cost((cpuNanos() - cpu) / 1e9, (System.nanoTime() - began) / 1e9);
    }

    private static void count(long records, long keys) throws Exception {
        Configuration configuration = new Configuration();
        configuration.setString("state.backend.type", "hashmap");
        configuration.setString("execution.checkpointing.interval", "1 s");
        configuration.setString("execution.checkpointing.storage", "filesystem");
        configuration.setString(
                "execution.checkpointing.dir", Files.createTempDirectory("checkpoints").toUri().toString());
        StreamExecutionEnvironment environment = StreamExecutionEnvironment.createLocalEnvironment(2, configuration);
        environment.getConfig().enableObjectReuse();
        environment
                .fromSequence(0, records - 1)
                .map(number -> Long.remainderUnsigned(spread(number), keys))
                .returns(Types.LONG)
                .keyBy(key -> key)
                .map(new Counter())
                .sinkTo(new DiscardingSink<>());
        environment.execute();
    }

    /** Numbers are spread over the keys as a hash would. */
    private static long spread(long number) {
        number *= 0x9e3779b97f4a7c15L;
        return (number ^ (number >>> 29)) * 0xbf58476d1ce4e5b9L >>> 16;
    }

    private static long cpuNanos() {
        return ((com.sun.management.OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean())
                .getProcessCpuTime();
    }

    private static final class Counter extends RichMapFunction<Long, Long> implements CheckpointListener {
        private transient ValueState<Long> count;

        @Override
        public void open(OpenContext context) {
            count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Types.LONG));
        }

        @Override
        public Long map(Long key) throws Exception {
            Long before = count.value();
            long now = before == null ? 1 : before + 1;
            count.update(now);
            return now;
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) {
            if (getRuntimeContext().getTaskInfo().getIndexOfThisSubtask() == 0) {
                COMPLETED.incrementAndGet();
            }
        }
    }
}

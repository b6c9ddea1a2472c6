import io.aeron.cluster.client.AeronCluster;
import io.aeron.cluster.client.EgressListener;
import io.aeron.logbuffer.Header;
import java.util.Arrays;
import java.util.Locale;
import org.agrona.DirectBuffer;
import org.agrona.collections.LongArrayList;
import org.agrona.concurrent.UnsafeBuffer;

/** One thread that keeps a number of requests in flight. Each begins with the time of its sending. */
final class Load implements EgressListener {
    /** A poll returns at most ten answers. */
    private static final int POLLS_PER_TURN = 16;
    /** Only every 17th answer is timed, so that the load takes little processor time. */
    private static final int SAMPLE_INTERVAL = 17;

    private final AeronCluster cluster;
    private final Idle idle = new Idle();
    private final LongArrayList latenciesUs = new LongArrayList();
    private long sent;
    private long answered;

    Load(AeronCluster.Context context) {
        context.egressListener(this).idleStrategy(new Idle()).messageTimeoutNs(Node.PATIENCE_NS);
        cluster = AeronCluster.connect(context);
    }

    /** Returns the figures as JSON. The rate leaves out the answers that come after the end. */
    String run(int inFlight, int bytes, long milliseconds) {
        UnsafeBuffer record = new UnsafeBuffer(new byte[bytes]);
        latenciesUs.clear();
        sent = 0;
        answered = 0;

        long end = System.nanoTime() + 1_000_000 * milliseconds;
        for (long now = System.nanoTime(); now < end; now = System.nanoTime()) {
            record.putLong(0, now);
            turn(record, inFlight);
        }
        double rate = 1000.0 * answered / milliseconds;

        while (answered < sent) {
            if (System.nanoTime() > end + Node.PATIENCE_NS) {
                throw new IllegalStateException("some requests have no answer");
            }
            turn(record, 0);
        }

        long[] sorted = latenciesUs.toLongArray();
        Arrays.sort(sorted);
        return String.format(
            Locale.ROOT,
            "{\"rate\": %f, \"records\": %d, \"p50_us\": %d, \"p99_us\": %d}",
            rate, answered, sorted[sorted.length / 2], sorted[sorted.length * 99 / 100]);
    }

    private void turn(UnsafeBuffer record, int inFlight) {
        long before = sent + answered;
        while (sent - answered < inFlight && cluster.offer(record, 0, record.capacity()) > 0) {
            sent++;
        }

        for (int polls = 0; polls < POLLS_PER_TURN; polls++) {
            if (cluster.pollEgress() == 0) {
                break;
            }
        }
        idle.idle((int) (sent + answered - before));
    }

    @Override
    public void onMessage(long session, long timestamp, DirectBuffer answer, int offset, int length, Header header) {
        if (answered % SAMPLE_INTERVAL == 0) {
            latenciesUs.addLong((System.nanoTime() - answer.getLong(offset)) / 1000);
        }
        answered++;
    }
}

import java.util.concurrent.locks.LockSupport;
import org.agrona.concurrent.IdleStrategy;

/** What every thread does when it has no work: it naps, or yields if the nap is 0. */
final class Idle implements IdleStrategy {
    /** Long at first, so that the processes start without taking each other's cores. */
    static volatile long napNs = 1_000_000;

    @Override
    public void idle(int workCount) {
        if (workCount <= 0) {
            idle();
        }
    }

    @Override
    public void idle() {
        if (napNs == 0) {
            Thread.yield();
        } else {
            LockSupport.parkNanos(napNs);
        }
    }

    @Override
    public void reset() {}
}

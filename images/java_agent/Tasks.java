package spare;

import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Acts at the end of a pool's task: the thread gets a new random stream, and a request's last task saves the sessions.
 *
 * <p>This class takes no locks, because the scheduler of virtual threads calls it.
 */
public final class Tasks {
    private static final AtomicReference<Work> LATEST = new AtomicReference<>(new Work(0));
    private static final ThreadLocal<Running> RUNNING = new ThreadLocal<>();

    private static final class Work {
        final long generation;
        final AtomicInteger runningCount = new AtomicInteger();

        Work(long generation) {
            this.generation = generation;
        }
    }

    /** The outermost task of a thread. Its work is null if it has begun between requests. */
    private static final class Running {
        Object task;
        Work work;
    }

    public static void run(Runnable task) {
        begin(task);
        try {
            task.run();
        } finally {
            end(task);
        }
    }

    public static void begin(Object task) {
        if (isCarrier() || RUNNING.get() != null) return;
        Running running = new Running();
        running.task = task;
        running.work = work();
        RUNNING.set(running);
        if (running.work != null) running.work.runningCount.incrementAndGet();
    }

    public static void end(Object task) {
        Running running = RUNNING.get();
        if (running == null || running.task != task) return;
        RUNNING.set(null);
        Generators.endTask();
        if (running.work != null && running.work.runningCount.decrementAndGet() == 0) Sessions.save();
    }

    /** A virtual thread counts as one task, however often it is scheduled. */
    private static boolean isCarrier() {
        return Thread.currentThread().getClass().getName().equals("jdk.internal.misc.CarrierThread");
    }

    /** Returns null between requests. */
    private static Work work() {
        for (long generation; (generation = Page.generation()) != 0; ) {
            Work known = LATEST.get();
            if (known.generation >= generation) return known;
            LATEST.compareAndSet(known, new Work(generation));
        }
        return null;
    }
}

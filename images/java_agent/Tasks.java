package spare;

import java.io.IOException;
import java.nio.channels.Selector;
import java.util.Queue;
import java.util.TimerTask;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Delayed;
import java.util.concurrent.RunnableScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Counts the unfinished tasks and short timers of a request, so that the adapter waits for them.
 *
 * <p>The shim cannot do so: in a JVM, a task that sleeps and an idle thread of a pool both wait on a condition. This
 * class takes no locks, because the scheduler of virtual threads calls it.
 */
public final class Tasks {
    private static final long DELAY_MS_MAX = 5000;
    private static final AtomicReference<Work> LATEST = new AtomicReference<>(new Work(0));
    private static final ThreadLocal<Running> RUNNING = new ThreadLocal<>();

    private static final class Work {
        final long generation;
        final AtomicInteger runningCount = new AtomicInteger();
        /** A list, because all identity hashes are equal. */
        final Queue<Object> timers = new ConcurrentLinkedQueue<>();

        Work(long generation) {
            this.generation = generation;
        }
    }

    /** The outermost task of a thread. Its work is null if no request has caused it. */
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
        RUNNING.set(running);
        Work work = work();
        if (work == null) return;
        if (task instanceof Delayed || task instanceof TimerTask) {
            if (!work.timers.remove(task)) return;
            markAsWoken();
        } else {
            Page.countTasks(work.generation, 1);
        }
        running.work = work;
        work.runningCount.incrementAndGet();
    }

    public static void end(Object task) {
        Running running = RUNNING.get();
        if (task instanceof Delayed) forget(task); // It may have run inside another task.
        if (running == null || running.task != task) return;
        RUNNING.set(null);
        Generators.endTask();
        if (running.work == null) return;
        if (running.work.runningCount.decrementAndGet() == 0) Sessions.save();
        Page.countTasks(running.work.generation, -1);
    }

    public static void schedule(Delayed task) {
        boolean isPeriodic = task instanceof RunnableScheduledFuture && ((RunnableScheduledFuture<?>) task).isPeriodic();
        if (!isPeriodic) await(task, task.getDelay(TimeUnit.MILLISECONDS));
    }

    public static void scheduleAt(TimerTask task, long timeMs, long periodMs) {
        if (periodMs == 0) await(task, timeMs - System.currentTimeMillis());
    }

    public static void forget(Object timer) {
        Work work = LATEST.get();
        if (work.timers.remove(timer)) Page.countTasks(work.generation, -1);
    }

    private static void await(Object timer, long delayMs) {
        Work work = work();
        if (work == null || timer == null || delayMs > DELAY_MS_MAX || isCarrier()) return;
        Running parent = RUNNING.get();
        // A background job that schedules its own next run would hold up every request.
        if (parent != null && parent.work != work && (parent.task instanceof Delayed || parent.task instanceof TimerTask)) return;
        Page.countTasks(work.generation, 1);
        work.timers.add(timer);
    }

    /**
     * The shim reports the writes of a thread whose last wait has expired, unless this request began that wait. A
     * scheduler's thread may have waited for an older timer, so give it a wait that an event ends.
     */
    private static void markAsWoken() {
        try (Selector selector = Selector.open()) {
            selector.wakeup().select(1);
        } catch (IOException error) {
            Agent.halt("cannot open a selector: " + error);
        }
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

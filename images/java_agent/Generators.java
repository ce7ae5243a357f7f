package spare;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.security.SecureRandom;
import java.util.Random;
import java.util.SplittableRandom;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/**
 * The source of every generator without an explicit seed.
 *
 * <p>In a request, a value is SHA-256 of the request's key, the call site, and the number of earlier draws at that site.
 * So neither a library that initializes itself on only one replica, nor a background thread, shifts other values.
 * Between requests, values come from the kernel.
 */
public final class Generators {
    /** A Random has 48 bits of state, so this bit is free, and setSeed clears it. */
    private static final long UNSEEDED = 1L << 62;
    /** Finding the site takes microseconds. After this many draws at one, the insecure generators of a task share a sequence. */
    private static final int SLOW_DRAWS_MAX = 1000;
    /** Groovy makes a first call through other classes than later calls. */
    private static final String[] RUNTIME = {"java.", "javax.", "jdk.", "sun.", "spare.", "groovy.", "org.codehaus.groovy."};
    private static final String PROGRAM = System.getProperty("sun.java.command", "").split(" ")[0];
    private static final AtomicReference<Streams> LATEST = new AtomicReference<>();

    private static final class Streams {
        final long generation = Page.generation(), keyStart = Page.keyStart();
        final byte[] key = Page.key();
        final ConcurrentHashMap<String, AtomicLong> counts = new ConcurrentHashMap<>();
        final ConcurrentHashMap<Long, SplittableRandom> fastByThread = new ConcurrentHashMap<>();
    }

    public static void markUnseeded(AtomicLong seed) {
        byte[] bytes = new byte[Long.BYTES];
        fill("seed", bytes);
        seed.set(UNSEEDED | ByteBuffer.wrap(bytes).getLong() >>> 16); // The state shows if the instance is serialized.
    }

    public static boolean isUnseeded(Random random, AtomicLong seed) {
        return random instanceof ThreadLocalRandom || random instanceof SecureRandom || seed != null && (seed.get() & UNSEEDED) != 0;
    }

    public static long nextLong() {
        Streams streams = streams();
        Long thread = Thread.currentThread().getId();
        SplittableRandom fast = streams == null ? null : streams.fastByThread.get(thread);
        if (fast != null) return fast.nextLong();
        ByteBuffer words = ByteBuffer.allocate(2 * Long.BYTES);
        if (fill("plain", words.array()) >= SLOW_DRAWS_MAX && streams != null)
            streams.fastByThread.put(thread, new SplittableRandom(words.getLong()));
        return words.getLong();
    }

    /** Replicas may give the next task to different threads of a pool. */
    static void endTask() {
        Streams streams = LATEST.get();
        if (streams != null) streams.fastByThread.remove(Thread.currentThread().getId());
    }

    public static int nextBits(int count) {
        return (int) (nextLong() >>> 1 >>> Long.SIZE - 1 - count);
    }

    /** The original computes two values, and keeps the second for a later call. This is the Box-Muller transform. */
    public static double nextGaussian(Random random) {
        return StrictMath.sqrt(-2 * StrictMath.log(1 - random.nextDouble())) * StrictMath.cos(2 * Math.PI * random.nextDouble());
    }

    public static void nextBytes(byte[] bytes) {
        fill("secure", bytes);
    }

    public static byte[] generateSeed(int size) {
        if (size < 0) throw new IllegalArgumentException("the size of a seed is negative");
        byte[] bytes = new byte[size];
        nextBytes(bytes);
        return bytes;
    }

    public static SplittableRandom split() {
        return new SplittableRandom();
    }

    public static long insteadOfLong(long original) {
        return nextLong();
    }

    public static int insteadOfCount(int original) {
        return nextBits(31);
    }

    public static boolean isZero(long value) {
        return value == 0;
    }

    public static boolean isNegative(int value) {
        return value < 0;
    }

    public static boolean isNull(Object value) {
        return value == null;
    }

    /** Returns null between requests. */
    private static Streams streams() {
        for (long generation; (generation = Page.generation()) != 0; ) {
            Streams known = LATEST.get();
            if (known != null && known.generation == generation && known.keyStart == Page.keyStart()) return known;
            LATEST.compareAndSet(known, new Streams());
        }
        return null;
    }

    /** Returns the number of the draw at its site. */
    private static long fill(String kind, byte[] bytes) {
        Streams streams = streams();
        if (streams == null) {
            Page.readDevice(bytes);
            return 0;
        }
        String stream = PROGRAM + " " + site() + " " + kind + " " + bytes.length;
        long number = streams.counts.computeIfAbsent(stream, name -> new AtomicLong()).getAndIncrement();
        MessageDigest hash = sha256();
        for (int done = 0; done < bytes.length; done += hash.getDigestLength()) {
            hash.update(streams.key);
            byte[] block = hash.digest((stream + " " + number + " " + done).getBytes(StandardCharsets.UTF_8));
            System.arraycopy(block, 0, bytes, done, Math.min(block.length, bytes.length - done));
        }
        return number;
    }

    private static String site() {
        StackWalker.StackFrame frame = StackWalker.getInstance().walk(all -> all.filter(Generators::isSite).findFirst()).orElse(null);
        if (frame == null) return "";
        // What follows a dollar sign may be the counter of a code generator.
        return frame.getClassName().split("\\$", 2)[0] + "." + frame.getMethodName() + ":" + frame.getByteCodeIndex();
    }

    private static boolean isSite(StackWalker.StackFrame frame) {
        String name = frame.getClassName();
        for (String prefix : RUNTIME)
            if (name.startsWith(prefix)) return frame.getMethodName().equals("<clinit>");
        return true;
    }

    private static MessageDigest sha256() {
        try {
            return MessageDigest.getInstance("SHA-256");
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
    }
}

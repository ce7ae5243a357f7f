package spare;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.RandomAccessFile;
import java.io.UncheckedIOException;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.channels.FileChannel;

/** The page that the shim shares with the adapter; see exec_wrapper/adapters/shim/agreed/layout.c. */
final class Page {
    private static final VarHandle WORDS = MethodHandles.byteBufferViewVarHandle(long[].class, ByteOrder.nativeOrder());
    private static final int KEY_OFFSET = 16, KEY_BYTES = 32;
    /** Deliberately unusual: the shim has one stream for each length, so other reads do not shift this one. */
    private static final byte[] BIRTH_SALT = new byte[41];
    private static ByteBuffer memory;
    private static FileInputStream device;
    private static long birth;

    static void map(String path) throws IOException {
        try (RandomAccessFile file = new RandomAccessFile(path, "rw")) {
            memory = file.getChannel().map(FileChannel.MapMode.READ_WRITE, 0, file.length());
        }
        device = new FileInputStream("/dev/urandom");
        birth = generation();
        readDevice(BIRTH_SALT);
    }

    /** Returns 0 between requests, and otherwise a number that is unique to the request. */
    static long generation() {
        return (long) WORDS.getVolatile(memory, 0);
    }

    static boolean isBornInRequest() {
        return birth != 0 && birth == generation();
    }

    /** The key changes within a request when the answer to an outside call arrives. */
    static long keyStart() {
        return memory.getLong(KEY_OFFSET);
    }

    /** Returns the request's key, with a salt that differs between the JVMs that the request has started. */
    static byte[] key() {
        ByteBuffer key = ByteBuffer.allocate(KEY_BYTES + BIRTH_SALT.length);
        key.put(memory.duplicate().position(KEY_OFFSET).limit(KEY_OFFSET + KEY_BYTES));
        return (isBornInRequest() ? key.put(BIRTH_SALT) : key).array();
    }

    static void readDevice(byte[] bytes) {
        try {
            if (device.readNBytes(bytes, 0, bytes.length) != bytes.length) throw new IOException("/dev/urandom has ended");
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}

package spare;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.InvalidClassException;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.io.Serializable;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Collections;
import java.util.ConcurrentModificationException;
import java.util.Enumeration;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;

/**
 * Keeps the sessions of Tomcat's default manager in a state directory, one file each.
 *
 * <p>Each request starts without sessions in memory, reads those that it asks for, and writes them before it ends. So
 * memory is never stale after an undo or an update. Tomcat's own PersistentManager writes from a background thread,
 * drops attributes that it cannot serialize, and cannot be switched on from outside in an embedded server.
 *
 * <p>Tomcat's classes are used by reflection, because their loader and version vary.
 */
public final class Sessions {
    private static final Map<Object, Sessions> BY_MANAGER = new ConcurrentHashMap<>();
    /** Clients send ids, and an id becomes a file name. */
    private static final Pattern ID = Pattern.compile("[\\w-]{2}[\\w.-]{0,200}");
    /** Each new session has this many others examined for expiry. */
    private static final int SWEEP_COUNT = 4;

    private final Object manager;
    private final Map<String, Object> live;
    private final Path directory;
    private final ClassLoader loader;
    /** The content of the files that this request has read or written, by id. */
    private final Map<String, byte[]> stored = new HashMap<>();
    private long generation;

    private Sessions(Object manager, Map<String, Object> live) throws Exception {
        Object context = invoke(manager, "getContext");
        String name = invoke(invoke(context, "getParent"), "getName") + "" + invoke(context, "getPath");
        this.manager = manager;
        this.live = live;
        directory = Path.of(System.getProperty("spare.sessions"), URLEncoder.encode(name, StandardCharsets.UTF_8));
        loader = (ClassLoader) invoke(invoke(context, "getLoader"), "getClassLoader");
        invoke(manager, "setPersistAuthentication", true);
    }

    public static boolean isInMemory(Object manager) {
        return manager != null && manager.getClass().getName().equals("org.apache.catalina.session.StandardManager");
    }

    public static void onFind(Object manager, Map<String, Object> live, String id) throws Exception {
        if (isInMemory(manager) && id != null) of(manager, live).load(id);
    }

    public static void onList(Object manager, Map<String, Object> live) throws Exception {
        // A manager that stops expires all sessions that it finds.
        if (!isInMemory(manager) || !invoke(manager, "getStateName").equals("STARTED")) return;
        Sessions sessions = of(manager, live);
        for (String group : names(sessions.directory))
            for (String id : names(sessions.directory.resolve(group))) sessions.load(id);
    }

    public static void onAdd(Object manager, Map<String, Object> live, Object session) throws Exception {
        if (isInMemory(manager)) of(manager, live).sweepAfter((String) invoke(session, "getIdInternal"));
    }

    public static void onStop(Object manager) {
        Sessions sessions = BY_MANAGER.remove(manager);
        if (sessions != null) sessions.live.clear();
    }

    public static void onSet(Object manager, String name, Object value) throws Exception {
        if (!isInMemory(manager) || name == null || value == null) return;
        if (!(value instanceof Serializable))
            throw new IllegalArgumentException("SPARE cannot store the session attribute " + name + "; make "
                    + value.getClass().getName() + " Serializable");
        // Tomcat removes such an attribute whenever it writes the session, which would be after this request.
        if (!(Boolean) invoke(manager, "willAttributeDistribute", name, value))
            throw new IllegalArgumentException("SPARE cannot store the session attribute " + name + "; let the manager's"
                    + " sessionAttributeNameFilter and sessionAttributeValueClassNameFilter admit it");
    }

    public static void refuse() {
        throw new UnsupportedOperationException("SPARE would lose this server's sessions, which are in memory;"
                + " keep them in a database, or use Tomcat");
    }

    public static void refuseNullStore(Object store) {
        if (store.getClass().getSimpleName().equals("NullSessionDataStore")) refuse();
    }

    public static void save() {
        for (Sessions sessions : BY_MANAGER.values()) {
            try {
                sessions.write();
            } catch (ConcurrentModificationException error) {
                // Another task is changing an attribute. The last task that ends saves the session again.
            } catch (Exception | StackOverflowError error) {
                // In a lane, the shim has noted the refusal, and the request is executed again as a write.
                if (error instanceof IOException && String.valueOf(error.getMessage()).endsWith("Read-only file system")) continue;
                // The name of a session's file is a secret.
                String cause = error.toString().replaceAll(Pattern.quote(sessions.directory + "/") + "[^:]*", "its file");
                Agent.halt("cannot store a session in " + sessions.directory + ": " + cause + "; see docs/serve/java.md#sessions");
            }
        }
    }

    private static Sessions of(Object manager, Map<String, Object> live) throws Exception {
        if (!BY_MANAGER.containsKey(manager)) BY_MANAGER.putIfAbsent(manager, new Sessions(manager, live));
        Sessions sessions = BY_MANAGER.get(manager);
        sessions.forgetEarlierRequest();
        return sessions;
    }

    private synchronized void forgetEarlierRequest() {
        long current = Page.generation();
        if (generation == current) return;
        generation = current;
        live.clear();
        stored.clear();
    }

    /** Returns the session if this call has read it, and otherwise null. */
    private synchronized Object load(String id) throws Exception {
        if (stored.containsKey(id) || !ID.matcher(id).matches() || !Files.exists(file(id))) return null;
        byte[] content = Files.readAllBytes(file(id));
        Object session = invoke(manager, "createEmptySession");
        Class<?> stream = Class.forName("org.apache.catalina.util.CustomObjectInputStream", true, manager.getClass().getClassLoader());
        ClassLoader previous = useLoader(loader);
        try {
            invoke(session, "readObjectData", stream.getConstructor(InputStream.class, ClassLoader.class)
                    .newInstance(new ByteArrayInputStream(content), loader));
            live.put(id, session);
            stored.put(id, content);
            invoke(session, "activate");
            return session;
        } catch (InvalidClassException | ClassNotFoundException error) {
            System.err.println("spare agent: ending a session that this version of the application cannot read: " + error);
            stored.put(id, content);
            return null;
        } finally {
            useLoader(previous);
        }
    }

    /** Ids are random, so those after a new one are a sample that is equal on all replicas. */
    private void sweepAfter(String id) throws Exception {
        String[] ids = names(file(id).getParent());
        int first = Math.abs(Arrays.binarySearch(ids, id) + 1);
        for (int index = 0; index < Math.min(SWEEP_COUNT, ids.length); index++) {
            Object session = load(ids[(first + index) % ids.length]);
            if (session != null) invoke(session, "isValid"); // This expires it, and tells the application's listeners.
        }
    }

    private synchronized void write() throws Exception {
        forgetEarlierRequest();
        for (Map.Entry<String, Object> session : live.entrySet()) {
            byte[] content = serialize(session.getValue());
            if (content == null || Arrays.equals(content, stored.get(session.getKey()))) continue;
            Path file = file(session.getKey());
            if (!Files.isDirectory(file.getParent())) Files.createDirectories(file.getParent());
            Files.write(file, content);
            stored.put(session.getKey(), content);
        }
        for (String id : stored.keySet())
            if (!live.containsKey(id)) Files.deleteIfExists(file(id));
    }

    /** Returns null for a session that another thread has just invalidated. */
    private byte[] serialize(Object session) throws Exception {
        ByteArrayOutputStream content = new ByteArrayOutputStream();
        try (ObjectOutputStream out = new ObjectOutputStream(content)) {
            // Tomcat only logs what it cannot serialize, so try each part first.
            ObjectOutputStream trial = new ObjectOutputStream(OutputStream.nullOutputStream());
            trial.writeObject(invoke(session, "getPrincipal"));
            for (Object name : Collections.list((Enumeration<?>) invoke(session, "getAttributeNames")))
                trial.writeObject(invoke(session, "getAttribute", name));
            invoke(session, "writeObjectData", out);
        } catch (IllegalStateException error) {
            if (live.containsValue(session)) throw error;
            return null;
        }
        return content.toByteArray();
    }

    private Path file(String id) {
        if (!ID.matcher(id).matches())
            throw new IllegalArgumentException("SPARE stores only sessions whose id has letters, digits, _, - and dots");
        return directory.resolve(id.substring(0, 2)).resolve(id);
    }

    private static String[] names(Path directory) {
        String[] names = directory.toFile().list();
        if (names == null) return new String[0];
        Arrays.sort(names);
        return names;
    }

    /** Returns the thread's previous loader. */
    private static ClassLoader useLoader(ClassLoader loader) {
        ClassLoader previous = Thread.currentThread().getContextClassLoader();
        if (previous != loader) Thread.currentThread().setContextClassLoader(loader);
        return previous;
    }

    static Object invoke(Object target, String name, Object... arguments) throws Exception {
        for (Method method : target.getClass().getMethods()) {
            if (!method.getName().equals(name) || method.getParameterCount() != arguments.length) continue;
            try {
                method.setAccessible(true); // Spring Boot's subclasses are not public.
                return method.invoke(target, arguments);
            } catch (InvocationTargetException error) {
                throw error.getCause() instanceof Exception ? (Exception) error.getCause() : error;
            }
        }
        throw new NoSuchMethodException("SPARE needs a newer Tomcat: " + target.getClass().getName() + " lacks " + name);
    }
}

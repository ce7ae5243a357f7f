package spare;

import static spare.Patch.INT_ARGUMENT;
import static spare.Patch.THIS;
import static spare.Patch.call;
import static spare.Patch.field;
import static spare.Patch.in;
import static spare.Patch.objectArgument;
import static spare.Patch.store;

import java.io.File;
import java.io.FileInputStream;
import java.io.InputStream;
import java.lang.instrument.Instrumentation;
import java.lang.reflect.Member;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** The agent's entry point, and the list of all methods that it changes. */
public final class Agent {
    private static final String CONCURRENT = "java/util/concurrent/";
    private static final Comparator<Member> BY_NAME = Comparator.comparing(Member::getName).thenComparing(Member::toString);
    private static File authority;

    /** {@code authorityPath} names the certificate of the site's authority, which exists if there are HTTPS rules. */
    public static void premain(String authorityPath, Instrumentation instrumentation) throws Exception {
        String page = System.getenv("SPARE_SHIM_PAGE");
        if (page == null || authority != null) return;
        authority = new File(authorityPath);
        Page.map(page);
        ThreadLocalRandom.current(); // Its initializer creates a Random, and the hooks may need it.
        patchGenerators();
        patchSecureGenerators();
        patchOrders();
        patchSessions();
        patchReloading();
        if (!Page.isBornInRequest()) patchTasks();
        in("sun/security/ssl/TrustStoreManager", "getTrustedCerts(").atExit(call(Agent.class, "withAuthority"));
        if (Boolean.getBoolean("spare.requireStart"))
            in("org/apache/catalina/startup/HostConfig", "start(")
                    .atExit(call(Agent.class, "requireStart", field("host", "Lorg/apache/catalina/Host;")));
        Patch.install(instrumentation);
    }

    private static void patchGenerators() {
        Class<?> hooks = Generators.class;
        Patch.Code seed = field("seed", "Ljava/util/concurrent/atomic/AtomicLong;");
        Patch.Code isUnseeded = call(hooks, "isUnseeded", THIS, seed), draw = call(hooks, "nextLong");
        in("java/util/Random", "<init>()").atExit(call(hooks, "markUnseeded", seed));
        in("java/util/Random", "next(").replaceIf(isUnseeded, call(hooks, "nextBits", INT_ARGUMENT));
        in("java/util/Random", "nextGaussian()").replaceIf(isUnseeded, call(hooks, "nextGaussian", THIS));
        in(CONCURRENT + "ThreadLocalRandom", "nextSeed(").replace(draw);
        in(CONCURRENT + "ThreadLocalRandom", "nextGaussian()").optional().replace(call(hooks, "nextGaussian", THIS));

        // A real gamma is odd, so 0 can mark an instance without a seed.
        Patch.Code hasNoGamma = call(hooks, "isZero", field("gamma", "J"));
        in("java/util/SplittableRandom", "<init>()").atExit(store("gamma", "J", 0L));
        in("java/util/SplittableRandom", "nextSeed(").replaceIf(hasNoGamma, draw);
        in("java/util/SplittableRandom", "split()").replaceIf(hasNoGamma, call(hooks, "split"));

        String algorithms = "L32X64MixRandom L64X128MixRandom L64X128StarStarRandom L64X256MixRandom L64X1024MixRandom"
                + " L128X128MixRandom L128X256MixRandom L128X1024MixRandom Xoroshiro128PlusPlus Xoshiro256PlusPlus";
        for (String name : algorithms.split(" "))
            for (String prefix : List.of("jdk/random/", "jdk/internal/random/"))
                in(prefix + name, "<init>()").afterCall("getAndAdd", call(hooks, "insteadOfLong"));

        // JavaMail puts a counter of the process into message ids and boundaries.
        for (String prefix : List.of("javax", "jakarta"))
            in(prefix + "/mail/internet/UniqueValue", "").optional().afterCall("getAndIncrement", call(hooks, "insteadOfCount"));
    }

    private static void patchSecureGenerators() {
        Class<?> hooks = Generators.class;
        Patch.Code fill = call(hooks, "nextBytes", objectArgument(1));
        for (String name : List.of("NativePRNG", "NativePRNG$Blocking", "NativePRNG$NonBlocking", "DRBG"))
            in("sun/security/provider/" + name, "engineNextBytes(").replace(fill);
        in("java/security/SecureRandom", "generateSeed(").replace(call(hooks, "generateSeed", INT_ARGUMENT));

        // SHA1PRNG repeats its sequence if it is seeded before its first use, and some applications derive keys so.
        // A later seed must not make it predictable, so a negative remCount records the first use.
        String sha1 = "sun/security/provider/SecureRandom";
        in(sha1, "engineNextBytes(").replaceIf(call(hooks, "isNull", field("state", "[B")), store("remCount", "I", -1), fill);
        in(sha1, "engineSetSeed(").replaceIf(call(hooks, "isNegative", field("remCount", "I")));
    }

    private static void patchOrders() {
        // These fields come from the clock when the JVM starts, and affect only the order of iteration.
        for (String name : List.of("Set12", "Set12$1", "SetN$SetNIterator", "MapN$MapNIterator"))
            in("java/util/ImmutableCollections$" + name, "").optional().fix("SALT", 0).fix("SALT32L", 0L).fix("REVERSE", 0);
        // HotSpot orders methods by the addresses of their names, and JSON libraries list properties in that order.
        for (String kind : List.of("Methods", "Constructors"))
            in("java/lang/Class", "privateGetDeclared" + kind).afterCall("getDeclared" + kind + "0", call(Agent.class, "sort", Patch.TOP));
    }

    private static void patchTasks() {
        Class<?> hooks = Tasks.class;
        Patch.Code run = call(hooks, "run");
        Patch.Code begin = call(hooks, "begin", THIS), end = call(hooks, "end", THIS);
        in(CONCURRENT + "ThreadPoolExecutor", "runWorker(").insteadOfCall("run", run);
        in("org/apache/tomcat/util/threads/ThreadPoolExecutor", "runWorker(").optional().insteadOfCall("run", run);
        in("org/eclipse/jetty/util/thread/QueuedThreadPool", "runJob(").optional().insteadOfCall("run", run);
        in(CONCURRENT + "ForkJoinTask", "doExec(").atEntry(begin).atExit(end);
        in("java/lang/VirtualThread", "run(Ljava/lang/Runnable;)").atEntry(begin).atExit(end);
        in("java/util/TimerThread", "mainLoop(").insteadOfCall("run", run);
    }

    private static void patchSessions() {
        Class<?> hooks = Sessions.class;
        String prefix = "org/apache/catalina/session/";
        Patch.Code map = field("sessions", "Ljava/util/Map;"), isKept = call(hooks, "isInMemory", THIS);
        in(prefix + "ManagerBase", "findSession(").atEntry(call(hooks, "onFind", THIS, map, objectArgument(1)));
        in(prefix + "ManagerBase", "findSessions(").atEntry(call(hooks, "onList", THIS, map));
        in(prefix + "ManagerBase", "add(").atEntry(call(hooks, "onAdd", THIS, map, objectArgument(1)));
        in(prefix + "ManagerBase", "processExpires(").replaceIf(isKept);
        in(prefix + "StandardManager", "load(").replaceIf(isKept);
        in(prefix + "StandardManager", "unload(").replaceIf(isKept, call(hooks, "onStop", THIS));
        in(prefix + "StandardSession", "setAttribute(Ljava/lang/String;Ljava/lang/Object;Z)")
                .atEntry(call(hooks, "onSet", field("manager", "Lorg/apache/catalina/Manager;"), objectArgument(1), objectArgument(2)));
        in("org/apache/catalina/connector/Request", "recycle(").atExit(call(hooks, "save"));

        Patch.Code refuse = call(hooks, "refuse");
        for (String jetty : List.of("org/eclipse/jetty/server/session/", "org/eclipse/jetty/session/")) {
            in(jetty + "NullSessionDataStore", "newSessionData(").optional().atEntry(refuse);
            in(jetty + "AbstractSessionDataStore", "newSessionData(").atEntry(call(hooks, "refuseNullStore", THIS));
        }
        in("io/undertow/server/session/InMemorySessionManager", "createSession(").atEntry(refuse);
    }

    /** File times differ inside and outside of requests, so Tomcat would redeploy its applications again and again. */
    private static void patchReloading() {
        in("org/apache/catalina/startup/HostConfig", "check()").replace();
        in("org/apache/catalina/loader/WebappLoader", "backgroundProcess(").replace();
        in("org/apache/catalina/users/MemoryUserDatabase", "backgroundProcess(").optional().replace();
    }

    public static void sort(Member[] members) {
        Arrays.sort(members, BY_NAME);
    }

    public static Set<Certificate> withAuthority(Set<Certificate> trusted) throws Exception {
        if (!authority.exists()) return trusted;
        Set<Certificate> extended = new HashSet<>(trusted);
        try (InputStream text = new FileInputStream(authority)) {
            extended.add(CertificateFactory.getInstance("X.509").generateCertificate(text));
        }
        return extended;
    }

    /** Tomcat would keep running without its application, and answer 404. */
    public static void requireStart(Object host) throws Exception {
        Object[] contexts = (Object[]) Sessions.invoke(host, "findChildren");
        if (contexts.length == 0 || !Sessions.invoke(contexts[0], "getStateName").equals("STARTED"))
            halt("the application did not start; see Tomcat's output above");
    }

    /** Ends the JVM. The adapter then undoes the request, even if its reply is complete. */
    static void halt(String cause) {
        System.err.println("spare agent: " + cause);
        Runtime.getRuntime().halt(70);
    }
}

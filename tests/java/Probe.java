import jakarta.mail.Message;
import jakarta.mail.Session;
import jakarta.mail.Transport;
import jakarta.mail.internet.*;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.*;
import java.io.*;
import java.net.URI;
import java.net.http.*;
import java.nio.file.*;
import java.security.*;
import java.time.Instant;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.*;
import org.apache.catalina.authenticator.NonLoginAuthenticator;
import org.apache.catalina.session.StandardManager;
import org.apache.catalina.startup.Tomcat;

/** An embedded Tomcat, in which /NAME?ARGUMENT returns the result of one experiment. */
public class Probe extends HttpServlet {
    static final Path DATA = Path.of(System.getenv("DATA"));
    static final Random RANDOM = new Random();
    static final SecureRandom SECURE = new SecureRandom();
    static final SplittableRandom SPLITTABLE = new SplittableRandom(), SPLIT = SPLITTABLE.split();
    static final ExecutorService POOL = Executors.newFixedThreadPool(2);
    static final ScheduledExecutorService SCHEDULER = Executors.newScheduledThreadPool(1);
    static SecureRandom sha1, drbg;
    static String lazy;

    public static void main(String[] arguments) throws Exception {
        if (arguments[0].equals("seeded")) {
            System.out.print(seeded());
            System.exit(0);
        }
        sha1 = SecureRandom.getInstance("SHA1PRNG");
        drbg = SecureRandom.getInstance("DRBG");
        drawForever();
        Tomcat tomcat = new Tomcat();
        tomcat.setSilent(true);
        tomcat.setBaseDir(arguments[0]);
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        tomcat.addUser("ann", "secret");
        var context = tomcat.addContext("", null);
        context.getPipeline().addValve(new NonLoginAuthenticator());
        Tomcat.addServlet(context, "probe", new Probe()).addMapping("/");
        var manager = new StandardManager();
        manager.setSessionAttributeNameFilter("(?!filtered).*");
        context.setManager(manager);
        tomcat.start();
    }

    static void drawForever() {
        RANDOM.nextInt();
        UUID.randomUUID();
        SCHEDULER.schedule(Probe::drawForever, 100, TimeUnit.MILLISECONDS);
    }

    @Override
    protected void service(HttpServletRequest request, HttpServletResponse response) throws ServletException {
        try {
            byte[] result = String.valueOf(run(request, request.getQueryString())).getBytes();
            response.setContentLength(result.length);
            response.getOutputStream().write(result);
        } catch (Exception error) {
            error.printStackTrace();
            response.setStatus(500);
            response.setHeader("Error", error.toString());
        }
    }

    @SuppressWarnings("unchecked")
    static Object run(HttpServletRequest request, String argument) throws Exception {
        switch (request.getServletPath()) {
            case "/random": return lines(random(request));
            case "/orders": return lines(orders());
            case "/seeded": return seeded();
            case "/instants": return Instant.now() + " " + Instant.now();
            case "/late": late(argument); return "";
            case "/mail": mail(); return "";
            case "/url": return new String(URI.create(argument).toURL().openStream().readAllBytes());
            case "/client":
                var call = HttpRequest.newBuilder(URI.create(argument)).build();
                return HttpClient.newHttpClient().send(call, HttpResponse.BodyHandlers.ofString()).body();
            case "/new": request.getSession().setAttribute("cart", new ArrayList<>()); return request.getSession().getId();
            default:
        }
        HttpSession session = request.getSession(false);
        if (session == null) return "no session";
        List<Object> cart = (List<Object>) session.getAttribute("cart");
        switch (request.getServletPath()) {
            case "/add": cart.add(argument); break;
            case "/add-later": POOL.execute(() -> cart.add(compute(argument))); return "";
            case "/add-object": cart.add(new Object()); break;
            case "/set-object": session.setAttribute("lock", new Object()); break;
            case "/set-filtered": session.setAttribute("filtered", "text"); break;
            case "/login": request.login("ann", "secret"); return session.getId();
            case "/logout": session.invalidate(); break;
            default:
        }
        return request.getRemoteUser() + " " + cart;
    }

    static String lines(Map<String, Object> values) {
        return values.entrySet().stream().map(Object::toString).collect(Collectors.joining("\n"));
    }

    static Map<String, Object> random(HttpServletRequest request) throws Exception {
        if (lazy == null) lazy = UUID.randomUUID() + " " + Math.random() + RANDOM.nextLong() + ThreadLocalRandom.current().nextLong();
        Map<String, Object> values = new LinkedHashMap<>();
        Map<String, Random> generators = new TreeMap<>(Map.of("old", RANDOM, "new", new Random(), "local", ThreadLocalRandom.current(),
                "old secure", SECURE, "new secure", new SecureRandom(), "strong", SecureRandom.getInstanceStrong(), "sha1", sha1, "drbg", drbg));
        generators.forEach((name, random) -> {
            values.put(name, random.nextLong());
            values.put(name + " gaussian", random.nextGaussian());
            values.put(name + " stream", random.ints(3).sum());
        });
        SecureRandom used = SecureRandom.getInstance("SHA1PRNG");
        used.nextInt();
        used.setSeed(1);
        values.put("seeded after use", used.nextLong());
        values.put("seed", Arrays.toString(SECURE.generateSeed(40)));
        values.put("key", Arrays.hashCode(KeyPairGenerator.getInstance("EC").generateKeyPair().getPublic().getEncoded()));
        values.put("uuid", UUID.randomUUID());
        values.put("session", request.getSession().getId());
        values.put("math", Math.random());
        values.put("old splittable", SPLITTABLE.nextLong());
        values.put("split", SPLIT.nextLong());
        values.put("new splittable", new SplittableRandom().nextLong());
        values.put("pool", POOL.submit(() -> ThreadLocalRandom.current().nextLong()).get());
        List<Integer> cards = IntStream.range(0, 20).boxed().collect(Collectors.toList());
        Collections.shuffle(cards);
        values.put("shuffle", cards);
        for (Path file : List.of(File.createTempFile("old", "", DATA.toFile()).toPath(), Files.createTempFile(DATA, "new", "")))
            values.put("file " + values.size(), file.getFileName());
        if (Runtime.version().feature() >= 17) {
            Class<?> type = Class.forName("java.util.random.RandomGenerator");
            values.put("default", type.getMethod("nextLong").invoke(type.getMethod("getDefault").invoke(null)));
        }
        values.put("time", Instant.now());
        values.put("mean", RANDOM.doubles(100_000).average().getAsDouble());
        return values;
    }

    static Map<String, Object> orders() {
        return new TreeMap<>(Map.of("pair", Set.of("a", "b"), "set", Set.of("abcdefghijklmnopqrstuvwxyz".split("")),
                "map", Map.of(1, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6), "object", new Object(), "old object", RANDOM,
                "enums", new HashSet<>(List.of(TimeUnit.values())), "classes", new HashSet<>(List.of(Map.class, Set.class, Probe.class)),
                "methods", Arrays.toString(java.sql.ResultSet.class.getDeclaredMethods()).hashCode()));
    }

    static Object seeded() throws Exception {
        Random later = new Random();
        later.setSeed(7);
        SecureRandom derived = SecureRandom.getInstance("SHA1PRNG");
        derived.setSeed(7);
        return List.of(new Random(7).nextLong(), later.nextGaussian(), later.nextGaussian(),
                new SplittableRandom(7).split().nextLong(), derived.nextLong(), derived.nextLong());
    }

    /** Keeps its thread busy beyond the reply. */
    static String compute(String result) {
        return java.math.BigInteger.valueOf(7).pow(1_000_000).signum() > 0 ? result : "";
    }

    static void late(String kind) throws Exception {
        FutureTask<Object> write = new FutureTask<>(() -> {
            return Files.writeString(DATA.resolve("late"), compute(kind) + UUID.randomUUID());
        });
        switch (kind) {
            case "pool": POOL.execute(write); break;
            case "thread": new Thread(write).start(); break;
            case "fork-join": ForkJoinPool.commonPool().execute(write); break;
            case "scheduled": SCHEDULER.execute(write); break;
            default:
                if (Runtime.version().feature() < 21) write.run();
                else Thread.class.getMethod("startVirtualThread", Runnable.class).invoke(null, write);
        }
    }

    static void mail() throws Exception {
        MimeMessage message = new MimeMessage(Session.getInstance(new Properties()));
        MimeBodyPart part = new MimeBodyPart();
        part.setText("Thank you");
        message.setFrom("shop@site.test");
        message.setRecipients(Message.RecipientType.TO, "ann@home.test");
        message.setContent(new MimeMultipart(part));
        Transport.send(message);
    }
}

/* The shim: a library preloaded into a service, which supplies the agreed time and random stream of each request.
 *
 * The adapter opens a shared page before a request and closes it afterwards (shim.py). A thread becomes a member
 * of the request when it accepts a connection or receives data, and stays one until the page closes. A program that
 * starts while the page is open, and a thread that a member creates, are members too. All other threads see the real
 * system.
 *
 * A database (SPARE_SHIM_DATABASE) gets only the wall clock and the random stream, and only in threads that have
 * received a message: its other clocks, its process ids and its files are not visible to the service.
 *
 * Time. A preloaded library supplies the agreed time; a system call filter would miss clock reads. The clock stands
 * still during a request, because cold and warm processes read it a different number of times. So that loops end, it
 * advances by the length of each expired wait, and by 1 µs after 20,000 consecutive reads from one place. Background
 * threads keep the real clock, or databases would spin. A database thread joins a request only when it receives data,
 * so that new and reused connections draw the same random bytes.
 *
 * Randomness. The streams are ChaCha20, keyed by the request's seed. Each program and requested length has its own,
 * so a draw that only a cold process makes rarely shifts a token. The process id follows the seed too, which makes
 * SQLite and OpenSSL reseed. Python's `random` and MariaDB's `RAND()` are reseeded by hooks.
 *
 * Files. A file gets the agreed time after every write, which needs no table of descriptors that `dup` or `exec`
 * could defeat. A write through a memory mapping, or to another user's file, keeps the real time.
 *
 * Reads. While the stores are read-only (lanes.py), a refused write raises a flag in the page, because the service may
 * swallow the error. Each lane has its own page, and a database thread uses that of the lane that it is serving.
 *
 * For 64-bit glibc.
 */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <spawn.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdio_ext.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/time.h>
#include <sys/times.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/utsname.h>
#include <time.h>
#include <unistd.h>
#include <utime.h>

#define SECOND_NS 1000000000LL
#define ACCEPTORS_MAX 16
#define LANES_MAX 16
#define STREAM_SLOTS 1000
#define SPIN_READS 20000            /* this many consecutive clock reads from one call site indicate a busy wait */
#define MONOTONIC_START_NS SECOND_NS /* below any real uptime, so that joining a request fires no timer */
#define WALL_DEADLINE_MIN_S 400000000 /* later deadlines are wall-clock times, earlier ones monotonic */
#define PID_BASE (1 << 22)          /* above the kernel's largest process id */
#define HOST_NAME "localhost"

/* The original function that this library overrides. */
#define REAL(name) ({ \
    static void *next; \
    if (!next) next = dlsym(RTLD_NEXT, #name); \
    (__typeof__(&name))next; })
/* A second exported name, such as the large-file variant. */
#define ALIAS(other, name) __asm__(".globl " #other "\n.set " #other ", " #name);

enum access { READ_WRITE, READ_ONLY, NO_DATABASE };

/* This layout must match shim.py. */
struct shared_page {
    uint64_t generation; /* 0 between requests; otherwise unique to the request */
    int64_t time_us;
    uint32_t key[8];
    uint32_t pid_offset;
    uint32_t process_count;
    uint32_t acceptor_count;
    int32_t acceptors[ACCEPTORS_MAX]; /* processes that accepted a connection; the adapter checks that they survive */
    uint32_t draws[STREAM_SLOTS];     /* shared, so that two processes never draw the same bytes */
    uint32_t was_refused;             /* an operation has failed that might have succeeded with READ_WRITE */
    uint8_t access;
    uint32_t lane;
};

static struct shared_page *process_page;
static bool is_database;
static uint32_t program_hash;
static uint32_t process_number;
static char *settings[2]; /* the environment that a child needs to load the shim */

static __thread __attribute__((tls_model("initial-exec"))) struct {
    uint64_t generation, accepted_generation;
    int64_t waited_ns, ticks_ns;
    int64_t last_read_ns[2]; /* of the wall and the monotonic clock; 0 if the real clock was read */
    const void *reader;
    unsigned read_count;
    struct shared_page *lane_page; /* in a database: the page of the connection's lane, unless that is lane 0 */
} self;

#define page (self.lane_page ? self.lane_page : process_page)

static bool is_restricted(void) { return page && page->access != READ_WRITE; }
static void note_refusal(void) {
    if (is_restricted()) __atomic_store_n(&page->was_refused, 1, __ATOMIC_SEQ_CST);
}
static bool admit_message(int fd, ssize_t size);

/* ---- Membership ---- */

static uint64_t open_generation(void) { return page ? __atomic_load_n(&page->generation, __ATOMIC_ACQUIRE) : 0; }
static bool in_request(void) { return self.generation && self.generation == open_generation(); }
static bool in_application(void) { return !is_database && in_request(); }
static uint32_t count(uint32_t *counter) { return __atomic_fetch_add(counter, 1, __ATOMIC_RELAXED); }

static void join(void) {
    uint64_t generation = open_generation();
    /* Each statement of a database starts at the agreed time, however long the previous one waited. */
    if (generation == self.generation && !is_database) return;
    self.generation = generation;
    self.waited_ns = self.ticks_ns = self.read_count = 0;
}

/* SQLite reseeds when the process id changes. After a read, the same request may come again, with the same id. */
static void reseed_sqlite_after_reads(void) {
    static bool has_read;
    static void (*randomness)(int, void *);
    has_read |= is_restricted();
    if (!has_read) return;
    void *library = randomness ? NULL : dlopen("libsqlite3.so.0", RTLD_LAZY | RTLD_NOLOAD);
    if (library) randomness = dlsym(library, "sqlite3_randomness");
    if (randomness) randomness(0, NULL);
}

static int accepted(int fd) {
    if (fd < 0 || is_database) return fd;
    join();
    if (in_request() && self.accepted_generation != self.generation) {
        self.accepted_generation = self.generation;
        reseed_sqlite_after_reads();
        uint32_t index = count(&page->acceptor_count);
        if (index < ACCEPTORS_MAX) page->acceptors[index] = REAL(getpid)();
    }
    return fd;
}

static ssize_t received(int fd, ssize_t size) {
    if (size > 0 && is_database && !admit_message(fd, size)) return errno = ECONNRESET, -1;
    if (size > 0) join();
    return size;
}

int accept(int fd, __SOCKADDR_ARG from, socklen_t *size) { return accepted(REAL(accept)(fd, from, size)); }
int accept4(int fd, __SOCKADDR_ARG from, socklen_t *size, int flags) {
    return accepted(REAL(accept4)(fd, from, size, flags));
}
ssize_t recv(int fd, void *data, size_t size, int flags) { return received(fd, REAL(recv)(fd, data, size, flags)); }
ssize_t recvmsg(int fd, struct msghdr *message, int flags) { return received(fd, REAL(recvmsg)(fd, message, flags)); }
ssize_t recvfrom(int fd, void *data, size_t size, int flags, __SOCKADDR_ARG from, socklen_t *from_size) {
    return received(fd, REAL(recvfrom)(fd, data, size, flags, from, from_size));
}

struct thread_start { void *(*run)(void *); void *argument; uint64_t generation; };

static void *run_as_member(void *pointer) {
    struct thread_start start = *(struct thread_start *)pointer;
    free(pointer);
    self.generation = start.generation;
    return start.run(start.argument);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    if (!in_application()) return REAL(pthread_create)(thread, attributes, run, argument);
    struct thread_start *start = malloc(sizeof *start);
    if (!start) return EAGAIN;
    *start = (struct thread_start){run, argument, self.generation};
    int error = REAL(pthread_create)(thread, attributes, run_as_member, start);
    if (error) free(start);
    return error;
}

static void number_process(void) { process_number = in_application() ? 1 + count(&page->process_count) : 0; }

static void remember_setting(int index, const char *name) {
    const char *value = getenv(name);
    if (!value || asprintf(&settings[index], "%s=%s", name, value) < 0) settings[index] = NULL;
}

static struct shared_page *map_page(const char *path) {
    int fd = REAL(open)(path, O_RDWR | O_CLOEXEC);
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof *page, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) {
        fprintf(stderr, "spare shim: cannot map %s: %m\n", path);
        _exit(127);
    }
    close(fd);
    return mapped;
}

__attribute__((constructor)) static void start_shim(void) {
    const char *path = getenv("SPARE_SHIM_PAGE");
    if (!path) return;
    struct shared_page *mapped = map_page(path);
    is_database = getenv("SPARE_SHIM_DATABASE") != NULL;
    for (const char *letter = program_invocation_short_name; *letter; letter++)
        program_hash = (program_hash ^ (uint8_t)*letter) * 16777619u;
    remember_setting(0, "LD_PRELOAD");
    remember_setting(1, "SPARE_SHIM_PAGE");
    process_page = mapped;
    if (!is_database) join();
    number_process();
    pthread_atfork(NULL, NULL, number_process);
}

/* php-fpm clears the environment of its workers; the programs that they run still need the shim. */
int clearenv(void) {
    int result = REAL(clearenv)();
    for (int index = 0; index < 2; index++)
        if (settings[index]) putenv(settings[index]);
    return result;
}

static size_t count_of(char *const environment[]) {
    size_t size = 0;
    while (environment && environment[size]) size++;
    return size;
}

/* The environment of a new program, with the shim's settings; `extended` must have space for three more entries. */
static char *const *with_shim(char *const environment[], char *extended[]) {
    if (!in_application() || !environment) return environment;
    size_t size = 0;
    for (; environment[size]; size++) {
        if (!strncmp(environment[size], "SPARE_SHIM_PAGE=", 16)) return environment;
        extended[size] = environment[size];
    }
    for (int index = 0; index < 2; index++)
        if (settings[index]) extended[size++] = settings[index];
    extended[size] = NULL;
    return extended;
}

int execve(const char *path, char *const arguments[], char *const environment[]) {
    char *extended[count_of(environment) + 3];
    return REAL(execve)(path, arguments, with_shim(environment, extended));
}

#define SPAWN(name)                                                                                           \
    int name(pid_t *pid, const char *path, const posix_spawn_file_actions_t *actions,                         \
             const posix_spawnattr_t *attributes, char *const arguments[], char *const environment[]) {       \
        char *extended[count_of(environment) + 3];                                                            \
        return REAL(name)(pid, path, actions, attributes, arguments, with_shim(environment, extended));       \
    }
SPAWN(posix_spawn)
SPAWN(posix_spawnp)

/* PHP loads its extensions with RTLD_DEEPBIND, which bypasses a preloaded library. This must stay a tail call: the
 * loader finds the caller's search path by the return address. */
void *dlopen(const char *path, int flags) { return REAL(dlopen)(path, flags & ~RTLD_DEEPBIND); }

/* ---- Lanes: databases ---- */

#define LANE_NAME "spare-lane-"
#define GOODBYE_BYTES 5 /* the message that ends a connection, in both databases; too short for a statement */

/* A lane gives its end of a database connection an abstract name, which the server finds with getpeername(). */
int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t size) {
    const struct sockaddr_un *server = to.__sockaddr_un__;
    size_t start = offsetof(struct sockaddr_un, sun_path);
    if (page && page->lane && size > start && server->sun_family == AF_UNIX &&
        (memmem(server->sun_path, size - start, "/mysqld.sock", 12) ||
         memmem(server->sun_path, size - start, "/.s.PGSQL.", 10))) {
        struct sockaddr_un own = {AF_UNIX};
        struct stat status = {0};
        REAL(syscall)(SYS_fstat, fd, &status);
        int length = sprintf(own.sun_path + 1, LANE_NAME "%u-%lu", page->lane, (unsigned long)status.st_ino);
        if (bind(fd, (struct sockaddr *)&own, start + 1 + length)) return note_refusal(), -1;
    }
    return REAL(connect)(fd, to, size);
}

static struct shared_page *page_of_peer(int fd) {
    static struct shared_page *pages[LANES_MAX];
    struct sockaddr_un peer = {0};
    socklen_t size = sizeof peer - 1;
    unsigned lane;
    if (getpeername(fd, (struct sockaddr *)&peer, &size) || peer.sun_family != AF_UNIX || peer.sun_path[0] ||
        sscanf(peer.sun_path + 1, LANE_NAME "%u-", &lane) != 1 || lane >= LANES_MAX)
        return NULL;
    if (!pages[lane]) {
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s-%u", strchr(settings[1], '=') + 1, lane);
        pages[lane] = map_page(path);
    }
    return pages[lane];
}

/* Both servers export hooks for their extensions. Through them the shim sees every error, even one that a stored
 * routine handles. Any error counts as a refusal, which also covers deadlocks between lanes. */
#define EXPORTED(name) dlsym(RTLD_DEFAULT, name)

typedef void (*mariadb_handler)(unsigned number, const char *text, unsigned long flags);
static mariadb_handler next_mariadb_handler;

static void on_mariadb_error(unsigned number, const char *text, unsigned long flags) {
    note_refusal();
    next_mariadb_handler(number, text, flags);
}

/* MariaDB's `read_only` setting prevents the writes. */
static bool hook_mariadb(void) {
    mariadb_handler *hook = EXPORTED("error_handler_hook");
    if (!hook) return false;
    next_mariadb_handler = *hook;
    __atomic_store_n(hook, on_mariadb_error, __ATOMIC_RELEASE);
    return true;
}

static struct { bool *is_read_only; void **error_callbacks; int (*error_code)(void); } postgresql;

static void on_postgresql_message(void *unused) {
    int class = postgresql.error_code() & 0xfff; /* the first two characters of SQLSTATE, in six bits each */
    if (class != 0 && class != 1 << 6) note_refusal(); /* neither a notice (00) nor a warning (01) */
}

/* A session can override every read-only setting of PostgreSQL, so each statement makes its transaction read-only
 * again. No hook has more than eight arguments, and all are integers or pointers. */
#define EIGHT_WORDS long a, long b, long c, long d, long e, long f, long g, long h
#define READ_ONLY_HOOK(name) \
    static long (*standard_##name)(EIGHT_WORDS); \
    static long read_only_##name(EIGHT_WORDS) { \
        if (is_restricted()) *postgresql.is_read_only = true; \
        return standard_##name(a, b, c, d, e, f, g, h); }
READ_ONLY_HOOK(planner) READ_ONLY_HOOK(ExecutorStart) READ_ONLY_HOOK(ProcessUtility)

#define INSTALL_HOOK(name) ({ \
    void **hook = EXPORTED(#name "_hook"); \
    standard_##name = hook && *hook ? *hook : EXPORTED("standard_" #name); \
    hook && standard_##name && (*hook = read_only_##name); })

static bool hook_postgresql(void) {
    return (postgresql.is_read_only = EXPORTED("XactReadOnly")) && (postgresql.error_code = EXPORTED("geterrcode")) &&
           (postgresql.error_callbacks = EXPORTED("error_context_stack")) && INSTALL_HOOK(planner) &&
           INSTALL_HOOK(ExecutorStart) && INSTALL_HOOK(ProcessUtility);
}

static bool is_hooked;
static void hook_database(void) { is_hooked = hook_postgresql() || hook_mariadb(); }

/* Selects the page for a message that a database has received. False makes the database close the connection. */
static bool admit_message(int fd, ssize_t size) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    static struct { void *previous; void (*call)(void *); void *argument; } callback = {NULL, on_postgresql_message};
    int saved = errno;
    self.lane_page = page_of_peer(fd);
    if (is_restricted()) pthread_once(&once, hook_database);
    errno = saved;
    if (!is_restricted()) return true;
    /* PostgreSQL empties this list after each error. */
    if (postgresql.error_callbacks && !*postgresql.error_callbacks) *postgresql.error_callbacks = &callback;
    if (size <= GOODBYE_BYTES || (is_hooked && page->access == READ_ONLY)) return true;
    return note_refusal(), false;
}

/* MariaDB reports "too many connections" as the first packet, without its error handler. */
ssize_t send(int fd, const void *data, size_t size, int flags) {
    if (is_database && size > 4 && !memcmp((const char *)data + 2, "\0\0\xff", 3)) {
        struct shared_page *own = self.lane_page;
        self.lane_page = page_of_peer(fd);
        if (next_mariadb_handler) note_refusal();
        self.lane_page = own;
    }
    return REAL(send)(fd, data, size, flags);
}

/* ---- Lanes: files ---- */

/* Read-only mounts prevent the writes. EXDEV is a move into such a mount; EBADF is a write to an SQLite database that
 * `open_stamped` has opened for reading. */
static long checked(long result) {
    if (result < 0 && !is_database && (errno == EROFS || errno == EXDEV || errno == EBADF)) note_refusal();
    return result;
}

/* Overrides a function that takes at most six integers or pointers, and returns a negative int on failure. */
#define OVERRIDE(name, filter) \
    int override_##name(long a, long b, long c, long d, long e, long f) __asm__(#name); \
    int override_##name(long a, long b, long c, long d, long e, long f) { \
        static int (*next)(long, ...); \
        if (!next) next = dlsym(RTLD_NEXT, #name); \
        return filter(next(a, b, c, d, e, f)); }
#define CHECKED(name) OVERRIDE(name, checked)
CHECKED(mkdir) CHECKED(mkdirat) CHECKED(rmdir) CHECKED(unlink) CHECKED(unlinkat) CHECKED(remove)
CHECKED(rename) CHECKED(renameat) CHECKED(renameat2) CHECKED(link) CHECKED(linkat) CHECKED(symlink) CHECKED(symlinkat)
CHECKED(chmod) CHECKED(lchmod) CHECKED(fchmod) CHECKED(fchmodat)
CHECKED(chown) CHECKED(lchown) CHECKED(fchown) CHECKED(fchownat)
CHECKED(mknod) CHECKED(mknodat) CHECKED(mkfifo) CHECKED(mkfifoat)
CHECKED(futimes) CHECKED(lutimes) CHECKED(futimesat) CHECKED(setxattr) CHECKED(lsetxattr) CHECKED(fsetxattr)
CHECKED(__open_2) CHECKED(__open64_2) CHECKED(__openat_2) CHECKED(__openat64_2)

/* SQLite takes a write lock before it writes. */
int fcntl(int fd, int command, ...) {
    va_list list;
    va_start(list, command);
    int result = REAL(fcntl)(fd, command, va_arg(list, long));
    va_end(list);
    return command == F_SETLK || command == F_SETLKW ? checked(result) : result;
}
ALIAS(fcntl64, fcntl)

/* The kernel checks the mount last, so EROFS means that the file is writable outside a lane. */
static int as_if_writable(int result) { return result && errno == EROFS && is_restricted() ? 0 : result; }
OVERRIDE(access, as_if_writable) OVERRIDE(faccessat, as_if_writable)
OVERRIDE(eaccess, as_if_writable) OVERRIDE(euidaccess, as_if_writable)

/* SQLite opens a database for writing even if it only reads. */
static int open_sqlite_for_reading(int directory, const char *path, int flags) {
    char magic[16];
    int fd = REAL(openat)(directory, path, flags & ~(O_ACCMODE | O_CREAT));
    if (fd >= 0 && pread(fd, magic, sizeof magic, 0) == sizeof magic && !memcmp(magic, "SQLite format 3", 16)) return fd;
    if (fd >= 0) close(fd);
    return errno = EROFS, -1;
}

/* ---- Identity ---- */

/* The id changes with every request, so libraries that reseed after a fork (SQLite, OpenSSL) reseed from the stream. */
pid_t getpid(void) { return in_application() ? (pid_t)(PID_BASE + page->pid_offset + process_number) : REAL(getpid)(); }
int kill(pid_t pid, int number) { return REAL(kill)(pid >= PID_BASE && pid == getpid() ? REAL(getpid)() : pid, number); }

int uname(struct utsname *names) {
    int result = REAL(uname)(names);
    if (page && !result) strcpy(names->nodename, HOST_NAME);
    return result;
}

int gethostname(char *name, size_t size) {
    if (!page || size < sizeof HOST_NAME) return REAL(gethostname)(name, size);
    strcpy(name, HOST_NAME);
    return 0;
}

/* ---- Clocks ---- */

enum clock_kind { WALL, MONOTONIC, CPU };

static int64_t to_ns(const struct timespec *time) {
    return time->tv_sec >= INT64_MAX / SECOND_NS / 2 ? INT64_MAX / 2 : time->tv_sec * SECOND_NS + time->tv_nsec;
}
static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

static enum clock_kind kind_of(clockid_t clock) {
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI) return WALL;
    return clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID ? CPU : MONOTONIC;
}

/* The clocks advance only by the duration of waits that expired. An application's wall clock includes only the whole
 * seconds of that, because the number of short waits, for example for a child process, differs between replicas. */
static int64_t agreed_ns(enum clock_kind kind) {
    if (kind == CPU) return self.ticks_ns;
    if (kind == MONOTONIC) return MONOTONIC_START_NS + self.waited_ns + self.ticks_ns;
    int64_t hidden_ns = is_database ? 0 : self.waited_ns % SECOND_NS;
    return page->time_us * 1000 + self.waited_ns - hidden_ns + self.ticks_ns;
}

static int read_clock(clockid_t clock, struct timespec *time, const void *reader) {
    enum clock_kind kind = kind_of(clock);
    if (!(kind == WALL ? in_request() : in_application())) {
        if (kind != CPU) self.last_read_ns[kind] = 0;
        return REAL(clock_gettime)(clock, time);
    }
    /* PHP's uniqid() spins until the clock changes. */
    if (reader != self.reader) self.reader = reader, self.read_count = 0;
    if (++self.read_count == SPIN_READS) self.ticks_ns += 1000, self.read_count = 0;
    int64_t now_ns = agreed_ns(kind);
    if (kind != CPU) self.last_read_ns[kind] = now_ns;
    *time = from_ns(now_ns);
    return 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    return read_clock(clock, time, __builtin_return_address(0));
}

int timespec_get(struct timespec *time, int base) {
    return base == TIME_UTC && !read_clock(CLOCK_REALTIME, time, __builtin_return_address(0)) ? base : 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec now;
    if (zone) memset(zone, 0, sizeof(struct timezone));
    read_clock(CLOCK_REALTIME, &now, __builtin_return_address(0));
    struct timeval *volatile result = time; /* declared non-null, but the kernel accepts NULL */
    if (result) *result = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    read_clock(CLOCK_REALTIME, &now, __builtin_return_address(0));
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

int getrusage(__rusage_who_t who, struct rusage *usage) {
    if (!in_application()) return REAL(getrusage)(who, usage);
    memset(usage, 0, sizeof *usage);
    return 0;
}

clock_t clock(void) { return in_application() ? 0 : REAL(clock)(); }

clock_t times(struct tms *usage) {
    if (!in_application()) return REAL(times)(usage);
    if (usage) memset(usage, 0, sizeof *usage);
    return agreed_ns(MONOTONIC) / (SECOND_NS / sysconf(_SC_CLK_TCK));
}

/* ---- Waits ---- */

static void note_wait(bool ran_out, int64_t length_ns) {
    if (ran_out && length_ns > 0 && in_request()) self.waited_ns += length_ns, self.read_count = 0;
}

struct wait { struct timespec deadline; int64_t length_ns; };

/* A deadline was computed from the thread's last clock read. If that read the agreed clock, convert it to real time. */
static struct wait real_wait(const struct timespec *deadline) {
    enum clock_kind kind = deadline->tv_sec >= WALL_DEADLINE_MIN_S ? WALL : MONOTONIC;
    if (!self.last_read_ns[kind]) return (struct wait){*deadline, 0};
    struct timespec now;
    REAL(clock_gettime)(kind == WALL ? CLOCK_REALTIME : CLOCK_MONOTONIC, &now);
    int64_t length_ns = to_ns(deadline) - self.last_read_ns[kind];
    if (length_ns < 0) length_ns = 0;
    return (struct wait){from_ns(to_ns(&now) + length_ns), length_ns};
}

/* The body of a function that waits until `deadline`; `call` uses `&wait.deadline`. */
#define WAIT_UNTIL(call, ran_out) { \
    struct wait wait = real_wait(deadline); \
    long result = call; \
    note_wait(ran_out, wait.length_ns); \
    return result; }
/* The body of a function that waits for at most `length` nanoseconds and returns 0 if they have passed. */
#define WAIT_FOR(call, length) { \
    int64_t length_ns = length; \
    int result = call; \
    note_wait(result == 0, length_ns); \
    return result; }

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    /* Before glibc 2.36, dlsym returns the version for an older layout of pthread_cond_t. */
    static __typeof__(&pthread_cond_timedwait) next;
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!next) next = REAL(pthread_cond_timedwait);
    WAIT_UNTIL(next(condition, mutex, &wait.deadline), result == ETIMEDOUT)
}
int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline)
    WAIT_UNTIL(REAL(pthread_cond_clockwait)(condition, mutex, clock, &wait.deadline), result == ETIMEDOUT)
int pthread_mutex_timedlock(pthread_mutex_t *mutex, const struct timespec *deadline)
    WAIT_UNTIL(REAL(pthread_mutex_timedlock)(mutex, &wait.deadline), result == ETIMEDOUT)
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline)
    WAIT_UNTIL(REAL(sem_timedwait)(semaphore, &wait.deadline), result && errno == ETIMEDOUT)
int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline)
    WAIT_UNTIL(REAL(sem_clockwait)(semaphore, clock, &wait.deadline), result && errno == ETIMEDOUT)

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *deadline, struct timespec *left) {
    if (flags & TIMER_ABSTIME) WAIT_UNTIL(REAL(clock_nanosleep)(clock, flags, &wait.deadline, left), result == 0)
    WAIT_FOR(REAL(clock_nanosleep)(clock, flags, deadline, left), to_ns(deadline))
}
int nanosleep(const struct timespec *length, struct timespec *left) WAIT_FOR(REAL(nanosleep)(length, left), to_ns(length))
int usleep(useconds_t length_us) WAIT_FOR(REAL(usleep)(length_us), length_us * 1000LL)
unsigned sleep(unsigned length_s) WAIT_FOR(REAL(sleep)(length_s), length_s * SECOND_NS)
int poll(struct pollfd *fds, nfds_t size, int length_ms) WAIT_FOR(REAL(poll)(fds, size, length_ms), length_ms * 1000000LL)
int epoll_wait(int fd, struct epoll_event *events, int size, int length_ms)
    WAIT_FOR(REAL(epoll_wait)(fd, events, size, length_ms), length_ms * 1000000LL)
int epoll_pwait(int fd, struct epoll_event *events, int size, int length_ms, const sigset_t *mask)
    WAIT_FOR(REAL(epoll_pwait)(fd, events, size, length_ms, mask), length_ms * 1000000LL)
int select(int size, fd_set *reading, fd_set *writing, fd_set *failing, struct timeval *length)
    WAIT_FOR(REAL(select)(size, reading, writing, failing, length),
             length ? to_ns(&(struct timespec){length->tv_sec, length->tv_usec * 1000}) : 0)

/* ---- Random streams ---- */

static uint32_t rotate(uint32_t word, int bits) { return word << bits | word >> (32 - bits); }

static void quarter_round(uint32_t *x, int a, int b, int c, int d) {
    x[a] += x[b], x[d] = rotate(x[d] ^ x[a], 16);
    x[c] += x[d], x[b] = rotate(x[b] ^ x[c], 12);
    x[a] += x[b], x[d] = rotate(x[d] ^ x[a], 8);
    x[c] += x[d], x[b] = rotate(x[b] ^ x[c], 7);
}

/* RFC 8439, section 2.3. */
static void chacha20_block(const uint32_t input[16], uint32_t output[16]) {
    memcpy(output, input, 64);
    for (int round = 0; round < 10; round++) {
        for (int i = 0; i < 4; i++) quarter_round(output, i, 4 + i, 8 + i, 12 + i);
        for (int i = 0; i < 4; i++) quarter_round(output, i, 4 + (i + 1) % 4, 8 + (i + 2) % 4, 12 + (i + 3) % 4);
    }
    for (int i = 0; i < 16; i++) output[i] += input[i];
}

/* The nonce is the program, the stream and the number of the draw. Each read length has its own stream, so that a draw
 * that only a new process makes, such as the seed of a hash table, rarely shifts the bytes of a token. */
static ssize_t draw_from(uint32_t stream, void *data, size_t size) {
    uint32_t input[16] = {0x61707865, 0x3320646e, 0x79622d32, 0x6b206574}, block[16];
    memcpy(input + 4, page->key, sizeof page->key);
    input[13] = program_hash;
    input[14] = stream;
    input[15] = count(&page->draws[(program_hash + stream) % STREAM_SLOTS]);
    for (size_t done = 0; done < size; done += 64, input[12]++) {
        chacha20_block(input, block);
        memcpy((char *)data + done, block, size - done < 64 ? size - done : 64);
    }
    return size;
}

static ssize_t draw(void *data, size_t size) { return draw_from(size, data, size); }

static bool fill_random(void *data, size_t size) {
    if (in_request()) return draw(data, size), true;
    for (size_t done = 0; done < size;) {
        ssize_t part = REAL(getrandom)((char *)data + done, size - done, 0);
        if (part < 0 && errno != EINTR) return false;
        if (part > 0) done += part;
    }
    return true;
}

ssize_t getrandom(void *data, size_t size, unsigned flags) {
    return in_request() ? draw(data, size) : REAL(getrandom)(data, size, flags);
}
int getentropy(void *data, size_t size) { return fill_random(data, size) ? 0 : -1; }

/* OpenSSL's generator has state of its own. The library may be loaded privately, so it is not called at all. */
int RAND_bytes(unsigned char *data, int size) { return size >= 0 && fill_random(data, size); }
ALIAS(RAND_priv_bytes, RAND_bytes)

void arc4random_buf(void *data, size_t size) {
    if (!fill_random(data, size)) abort();
}
uint32_t arc4random(void) {
    uint32_t word;
    arc4random_buf(&word, sizeof word);
    return word;
}
uint32_t arc4random_uniform(uint32_t bound) {
    if (bound < 2) return 0;
    for (;;) {
        uint32_t word = arc4random();
        if (word >= -bound % bound) return word % bound;
    }
}

long syscall(long number, ...) {
    long a[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) a[index] = va_arg(list, long);
    va_end(list);
    if (number == SYS_getrandom && in_request()) return draw((void *)a[0], a[1]);
    if (number == SYS_futex && (a[1] & 0x7f) == FUTEX_WAIT_BITSET && a[3]) {
        const struct timespec *deadline = (void *)a[3];
        WAIT_UNTIL(REAL(syscall)(number, a[0], a[1], a[2], &wait.deadline, a[4], a[5]), result && errno == ETIMEDOUT)
    }
    return checked(REAL(syscall)(number, a[0], a[1], a[2], a[3], a[4], a[5]));
}

/* Ask the kernel on every read, so that the device is recognized even after dup() and exec(). */
static bool is_random_device(int fd) {
    struct stat status;
    if (REAL(syscall)(SYS_fstat, fd, &status) || !S_ISCHR(status.st_mode)) return false;
    return status.st_rdev == makedev(1, 8) || status.st_rdev == makedev(1, 9);
}

ssize_t read(int fd, void *data, size_t size) {
    ssize_t result = REAL(read)(fd, data, size);
    return result > 0 && in_request() && is_random_device(fd) ? draw(data, size) : result;
}

ssize_t __read_chk(int fd, void *data, size_t size, size_t capacity) {
    if (size > capacity) abort();
    return read(fd, data, size);
}

static ssize_t read_random_stream(void *unused, char *data, size_t size) {
    return fill_random(data, size) ? (ssize_t)size : -1;
}

/* ---- File times ---- */

/* Whole seconds: the disk of a virtual machine stores no more. */
#define FILE_TIME ((struct timespec){agreed_ns(WALL) / SECOND_NS, 0})
/* Setting only the modification time raises the same inotify event as a write, so the kernel merges the two. */
#define AGREED_TIMES ((struct timespec[2]){{0, UTIME_OMIT}, FILE_TIME})

static void stamp(int fd) {
    if (fd < 0 || !in_application()) return;
    int saved = errno;
    REAL(futimens)(fd, AGREED_TIMES);
    errno = saved;
}

/* The body of a function that changes the file `fd` if its result satisfies `changed`. */
#define STAMPED(call, changed) { \
    ssize_t result = checked(call); \
    if (result changed) stamp(fd); \
    return result; }

ssize_t write(int fd, const void *data, size_t size) STAMPED(REAL(write)(fd, data, size), > 0)
ssize_t writev(int fd, const struct iovec *parts, int size) STAMPED(REAL(writev)(fd, parts, size), > 0)
ssize_t pwrite(int fd, const void *data, size_t size, off_t at) STAMPED(REAL(pwrite)(fd, data, size, at), > 0)
ssize_t pwritev(int fd, const struct iovec *parts, int size, off_t at) STAMPED(REAL(pwritev)(fd, parts, size, at), > 0)
ssize_t sendfile(int fd, int from, off_t *at, size_t size) STAMPED(REAL(sendfile)(fd, from, at, size), > 0)
ssize_t copy_file_range(int from, off64_t *from_at, int fd, off64_t *at, size_t size, unsigned flags)
    STAMPED(REAL(copy_file_range)(from, from_at, fd, at, size, flags), > 0)
int ftruncate(int fd, off_t size) STAMPED(REAL(ftruncate)(fd, size), == 0)
int fallocate(int fd, int mode, off_t at, off_t size) STAMPED(REAL(fallocate)(fd, mode, at, size), == 0)
int posix_fallocate(int fd, off_t at, off_t size) STAMPED(REAL(posix_fallocate)(fd, at, size), == 0)
ALIAS(pwrite64, pwrite) ALIAS(pwritev64, pwritev) ALIAS(sendfile64, sendfile) ALIAS(ftruncate64, ftruncate)
ALIAS(fallocate64, fallocate) ALIAS(posix_fallocate64, posix_fallocate)

int truncate(const char *path, off_t size) {
    int result = checked(REAL(truncate)(path, size));
    if (!result && in_application()) REAL(utimensat)(AT_FDCWD, path, AGREED_TIMES, 0);
    return result;
}
ALIAS(truncate64, truncate)

static bool is_missing(int directory, const char *path) {
    int saved = errno;
    bool missing = faccessat(directory, path, F_OK, 0) != 0;
    errno = saved;
    return missing;
}

static int open_stamped(int directory, const char *path, int flags, mode_t mode) {
    bool changes = in_application() && (flags & O_TRUNC || (flags & O_CREAT && is_missing(directory, path)));
    int fd = REAL(openat)(directory, path, flags, mode);
    if (fd < 0 && errno == EROFS && is_restricted() && (flags & (O_ACCMODE | O_TRUNC)) == O_RDWR)
        fd = open_sqlite_for_reading(directory, path, flags);
    if (changes) stamp(fd);
    return checked(fd);
}

#define MODE_ARGUMENT ({ \
    va_list list; \
    va_start(list, flags); \
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(list, mode_t) : 0; \
    va_end(list); \
    mode; })

int open(const char *path, int flags, ...) { return open_stamped(AT_FDCWD, path, flags, MODE_ARGUMENT); }
int openat(int directory, const char *path, int flags, ...) { return open_stamped(directory, path, flags, MODE_ARGUMENT); }
int creat(const char *path, mode_t mode) { return open_stamped(AT_FDCWD, path, O_CREAT | O_WRONLY | O_TRUNC, mode); }
ALIAS(open64, open) ALIAS(openat64, openat) ALIAS(creat64, creat)

/* The C library's streams make their system calls without passing through the functions above. */
static FILE *checked_stream(FILE *file) { return checked(file ? 0 : -1), file; }

FILE *freopen(const char *path, const char *mode, FILE *file) { return checked_stream(REAL(freopen)(path, mode, file)); }
ALIAS(freopen64, freopen)

FILE *fopen(const char *path, const char *mode) {
    if (!in_request()) return checked_stream(REAL(fopen)(path, mode));
    bool changes = mode[0] == 'w' || (mode[0] == 'a' && is_missing(AT_FDCWD, path));
    FILE *file = checked_stream(REAL(fopen)(path, mode));
    if (file && changes) stamp(fileno(file));
    if (!file || mode[0] != 'r' || !is_random_device(fileno(file))) return file;
    REAL(fclose)(file);
    return fopencookie(NULL, "r", (cookie_io_functions_t){.read = read_random_stream});
}
ALIAS(fopen64, fopen)

/* A stream's buffer is allocated on first use, so a stream without one has not been written to. */
static bool was_written(FILE *file) { return file && in_application() && __fwriting(file) && __fbufsize(file); }

int fflush(FILE *file) {
    bool changes = was_written(file);
    int result = REAL(fflush)(file);
    if (changes) stamp(fileno(file));
    return result;
}

int fclose(FILE *file) {
    int flushed = was_written(file) ? fflush(file) : 0;
    return REAL(fclose)(file) | flushed;
}

__attribute__((destructor)) static void stamp_output(void) {
    if (was_written(stdout)) fflush(stdout);
}

/* Returns `times` with "now" replaced by the agreed time, and in whole seconds. */
static const struct timespec *with_agreed_now(const struct timespec *times, struct timespec result[2]) {
    if (!in_application()) return times;
    for (int index = 0; index < 2; index++) {
        result[index] = !times || times[index].tv_nsec == UTIME_NOW ? FILE_TIME : times[index];
        if (result[index].tv_nsec != UTIME_OMIT) result[index].tv_nsec = 0;
    }
    return result;
}

/* Only a file's owner may set an explicit time, but any writer may set "now", so retry with the original times. */
int utimensat(int directory, const char *path, const struct timespec times[2], int flags) {
    struct timespec agreed[2];
    int result = REAL(utimensat)(directory, path, with_agreed_now(times, agreed), flags);
    return result && errno == EPERM ? REAL(utimensat)(directory, path, times, flags) : checked(result);
}
int futimens(int fd, const struct timespec times[2]) {
    struct timespec agreed[2];
    int result = REAL(futimens)(fd, with_agreed_now(times, agreed));
    return result && errno == EPERM ? REAL(futimens)(fd, times) : checked(result);
}
int utime(const char *path, const struct utimbuf *times) {
    return times ? checked(REAL(utime)(path, times)) : utimensat(AT_FDCWD, path, NULL, 0);
}
int utimes(const char *path, const struct timeval times[2]) {
    if (!in_application()) return checked(REAL(utimes)(path, times));
    return utime(path, times ? &(struct utimbuf){times[0].tv_sec, times[1].tv_sec} : NULL);
}

/* Only the modification time is replicated, so report it as the access and change time too. */
#define WITH_ONE_TIME(call) { \
    int result = call; \
    if (!result && in_application()) \
        status->st_atim = status->st_ctim = status->st_mtim = (struct timespec){status->st_mtime, 0}; \
    return result; }

#if __GLIBC_PREREQ(2, 33)
int stat(const char *path, struct stat *status) WITH_ONE_TIME(REAL(stat)(path, status))
int lstat(const char *path, struct stat *status) WITH_ONE_TIME(REAL(lstat)(path, status))
int fstat(int fd, struct stat *status) WITH_ONE_TIME(REAL(fstat)(fd, status))
int fstatat(int directory, const char *path, struct stat *status, int flags)
    WITH_ONE_TIME(REAL(fstatat)(directory, path, status, flags))
ALIAS(stat64, stat) ALIAS(lstat64, lstat) ALIAS(fstat64, fstat) ALIAS(fstatat64, fstatat)
#endif

/* ---- Temporary names ---- */

#define NAME_STREAM UINT32_MAX
#define NAME_ATTEMPTS 1000

static void draw_name(char *template, int suffix_size) {
    static const char letters[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
    uint8_t bytes[6];
    draw_from(NAME_STREAM, bytes, sizeof bytes);
    char *name = template + strlen(template) - suffix_size - 6;
    for (int index = 0; index < 6; index++) name[index] = letters[bytes[index] % 62];
}

static bool needs_name(const char *template, int suffix_size) {
    long start = (long)strlen(template) - suffix_size - 6;
    return in_application() && suffix_size >= 0 && start >= 0 && !strncmp(template + start, "XXXXXX", 6);
}

int mkostemps(char *template, int suffix_size, int flags) {
    if (!needs_name(template, suffix_size)) return REAL(mkostemps)(template, suffix_size, flags);
    for (int attempt = 0; attempt < NAME_ATTEMPTS; attempt++) {
        draw_name(template, suffix_size);
        int fd = open_stamped(AT_FDCWD, template, (flags & ~O_ACCMODE) | O_RDWR | O_CREAT | O_EXCL, 0600);
        if (fd >= 0 || errno != EEXIST) return fd;
    }
    return -1;
}
int mkstemp(char *template) { return mkostemps(template, 0, 0); }
int mkostemp(char *template, int flags) { return mkostemps(template, 0, flags); }
int mkstemps(char *template, int suffix_size) { return mkostemps(template, suffix_size, 0); }
ALIAS(mkstemp64, mkstemp) ALIAS(mkostemp64, mkostemp) ALIAS(mkstemps64, mkstemps) ALIAS(mkostemps64, mkostemps)

char *mkdtemp(char *template) {
    if (!needs_name(template, 0)) return REAL(mkdtemp)(template);
    for (int attempt = 0; attempt < NAME_ATTEMPTS; attempt++) {
        draw_name(template, 0);
        if (!mkdir(template, 0700)) return template;
        if (errno != EEXIST) break;
    }
    return NULL;
}

/* ---- Directory order ---- */

/* The entries of an open directory, read at once and sorted by name. */
struct listing { DIR *directory; struct dirent *entries; size_t size, position; struct listing *next; };

static struct listing *listings;
static pthread_mutex_t listings_lock = PTHREAD_MUTEX_INITIALIZER;

static struct listing *find_listing(DIR *directory, bool unlink) {
    if (!__atomic_load_n(&listings, __ATOMIC_RELAXED)) return NULL;
    pthread_mutex_lock(&listings_lock);
    struct listing **link = &listings;
    while (*link && (*link)->directory != directory) link = &(*link)->next;
    struct listing *listing = *link;
    if (listing && unlink) *link = listing->next;
    pthread_mutex_unlock(&listings_lock);
    return listing;
}

static int compare_names(const void *left, const void *right) {
    return strcmp(((const struct dirent *)left)->d_name, ((const struct dirent *)right)->d_name);
}

static struct listing *read_listing(DIR *directory) {
    struct listing *listing = calloc(1, sizeof *listing);
    if (!listing) abort();
    size_t capacity = 0;
    for (struct dirent *entry; (entry = REAL(readdir)(directory));) {
        if (listing->size == capacity) {
            capacity = 2 * capacity + 16;
            if (!(listing->entries = realloc(listing->entries, capacity * sizeof *entry))) abort();
        }
        memcpy(&listing->entries[listing->size++], entry, entry->d_name + strlen(entry->d_name) + 1 - (char *)entry);
    }
    if (listing->size) qsort(listing->entries, listing->size, sizeof *listing->entries, compare_names);
    listing->directory = directory;
    pthread_mutex_lock(&listings_lock);
    listing->next = listings;
    listings = listing;
    pthread_mutex_unlock(&listings_lock);
    return listing;
}

static void drop_listing(DIR *directory) {
    struct listing *listing = find_listing(directory, true);
    if (listing) free(listing->entries), free(listing);
}

struct dirent *readdir(DIR *directory) {
    struct listing *listing = find_listing(directory, false);
    if (!listing && !in_application()) return REAL(readdir)(directory);
    if (!listing) listing = read_listing(directory);
    return listing->position < listing->size ? &listing->entries[listing->position++] : NULL;
}
ALIAS(readdir64, readdir)

long telldir(DIR *directory) {
    struct listing *listing = find_listing(directory, false);
    return listing ? (long)listing->position : REAL(telldir)(directory);
}
void seekdir(DIR *directory, long position) {
    struct listing *listing = find_listing(directory, false);
    if (listing) listing->position = position;
    else REAL(seekdir)(directory, position);
}
void rewinddir(DIR *directory) { drop_listing(directory), REAL(rewinddir)(directory); }
int closedir(DIR *directory) { return drop_listing(directory), REAL(closedir)(directory); }

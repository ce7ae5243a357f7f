/* The page that the shim shares with the adapter, and what each process and thread remembers. */

#define SECOND_NS 1000000000LL
#define ACCEPTORS_MAX 16
#define MEMBERS_MAX 64
#define SLEEPS_MAX 32
#define LANES_MAX 48 /* In a database for SQL clients, each connection has a lane. */
#define IDS_MAX 64
#define ASKED_THREAD_SLOTS 32
#define DATABASE_THREAD_SLOTS 128
#define TERMINATORS_MAX 32
#define STREAM_SLOTS 1000
#define SETTING_COUNT 3
#define PARKED_MAX 16
#define TIMEOUT_COUNT 5
#define FOREIGN_FILES_MAX 1024
#define REDIS_PORT 6379

/* A program may find a function in the shim that its own C library lacks. */
static long lacking(void) { return errno = ENOSYS, -1; }

/* The original function that this library overrides. */
#define REAL(name) ({ \
    static void *next; \
    if (!next) next = dlsym(RTLD_NEXT, #name) ?: (void *)lacking; \
    (__typeof__(&name))next; })
/* A second exported name, such as the large-file variant. */
#define ALIAS(other, name) __asm__(".globl " #other "\n.set " #other ", " #name);

/* Overrides a function that takes at most six integers or pointers, and returns a negative int on failure. */
#define OVERRIDE(name, filter) \
    int override_##name(long a, long b, long c, long d, long e, long f) __asm__(#name); \
    int override_##name(long a, long b, long c, long d, long e, long f) { \
        static int (*next)(long, ...); \
        if (!next) next = dlsym(RTLD_NEXT, #name) ?: (void *)lacking; \
        return filter(next(a, b, c, d, e, f)); }
#define EXPORTED(name) dlsym(RTLD_DEFAULT, name)

enum access { READ_WRITE, READ_ONLY, NO_DATABASE };
enum sharing { EXCLUSIVE, BESIDE_READERS, IN_ROUND }; /* see requests.py */

/* A set. If its count exceeds IDS_MAX, it may have any id. */
struct ids { uint32_t count, ids[IDS_MAX]; };

static bool may_have_id(const struct ids *set, uint32_t id) {
    for (unsigned at = 0; at < set->count; at++)
        if (at == IDS_MAX || set->ids[at] == id) return true;
    return false;
}

static void add_id(struct ids *set, uint32_t id) {
    if (!may_have_id(set, id) && set->count++ < IDS_MAX) set->ids[set->count - 1] = id;
}

/* This layout must match shim/__init__.py. */
struct shared_page {
    uint64_t generation; /* 0 between requests; otherwise unique to the request */

    /* The adapter resets these for each request. */
    int64_t time_us;
    uint32_t key[8];
    uint32_t pid_offset;
    uint32_t process_count;
    uint32_t acceptor_count;
    int32_t acceptors[ACCEPTORS_MAX]; /* processes that accepted a connection; the adapter checks that they survive */
    int32_t idle_acceptor;            /* the last of them to ask for its next connection, until it gets one */
    uint32_t member_count;
    int32_t members[MEMBERS_MAX]; /* older processes that joined; the adapter waits until their threads are idle */
    /* Threads that will go on working for the request. A negated time counts only while there is `loop_work`. */
    struct sleep { int64_t thread, due_ns; } sleeps[SLEEPS_MAX];
    uint32_t may_have_loop; /* a member is not known to be synchronous */
    uint32_t loop_work;     /* the unfinished tasks, and the loops with timers, that the hooks have reported */
    uint32_t had_loop_work; /* they have reported any */
    uint32_t writer_count;
    int32_t writers[MEMBERS_MAX]; /* the last new processes that have written to a store */
    uint32_t asked_threads[ASKED_THREAD_SLOTS]; /* threads of databases that have received a message */
    uint32_t draws[STREAM_SLOTS]; /* shared, so that two processes never draw the same bytes */
    uint32_t redis_draws;         /* only the relay of Redis uses this and `redis_messages` */
    uint32_t local_calls;         /* connections of a daemon that may lead to the application */
    uint8_t daemon;               /* the number of the one that runs in this request, from 1 */
    uint8_t holds_pops;           /* for the relay of Redis: that daemon is to take no further job */
    uint8_t names_writers;        /* every write is reported like a stray one */
    uint8_t has_server_called;    /* in its run, another process has begun a mail or a call */

    uint32_t was_refused; /* an operation has failed that might have succeeded with READ_WRITE */
    uint32_t lane;
    int64_t monotonic_offset_ns; /* see clocks.c; 0 without `agreed_monotonic_clock` */
    uint8_t access;
    uint8_t holds_timers;
    int32_t adapter_pid;
    uint32_t database_messages; /* those that a database has received or sent, except the adapter's */
    uint32_t redis_messages;
    int32_t stray_pid; /* the last process that has changed a store, although no request made it do so */
    char stray_program[32];
    int64_t settled_monotonic_ns, settled_wall_us, daemon_monotonic_ns; /* the supervisors' clocks; see clocks.c */
    int64_t run_time_us;                                       /* the agreed time of a daemon's run; see writes.c */
    uint8_t lists_launches;                                    /* see parking.c */
    struct parked { uint64_t digest, mark, exits; } parked[PARKED_MAX];
    char stores[2048]; /* the directories of the file stores; each ends with a NUL, and an empty one ends the list */
    uint8_t terminators[TERMINATORS_MAX][6]; /* where the adapter takes mail and calls: a port and an IPv4 address */
    char unknown_host[272];                  /* the last name that a request could not resolve, as HOST:PORT */
    uint16_t database_ports[2];              /* see database_port.c; 0 if unused */
    uint32_t database_threads[DATABASE_THREAD_SLOTS]; /* see `note_served_lane`; only in the page of lane 0 */
    uint32_t foreign_count;                           /* see `note_foreign_file` */
    struct foreign_file { uint64_t device, inode, user; int64_t time_s; } foreign_files[FOREIGN_FILES_MAX];

    /* See sql.c. Only the page of lane 0 has the first two. */
    _Alignas(int64_t) uint32_t next_oid;
    uint8_t has_changed_catalog;
    uint8_t forbids_commit, effects, isolation;
    uint32_t temporary_schema; /* a new connection takes this one, and then reports its own */

    /* See sessions.c. */
    int32_t timeouts_ms[TIMEOUT_COUNT];
    int64_t statement_deadline_ns; /* on the real monotonic clock, or 0 */
    uint32_t first_lock;           /* the subtransaction that has taken the oldest explicit lock, or 0 */
    uint32_t cursor_count;         /* 0 without an open cursor; at revision 1, also for a writer with the turn */
    uint8_t is_probe;              /* refuses any use of a table */

    /* See sharing.c. */
    uint8_t sharing, stop;
    uint8_t has_read;            /* the step has used a table */
    uint8_t forbids_locks;       /* an earlier step of the round has changed the advisory locks */
    uint8_t names_holders, reads_latest;
    uint8_t has_context;         /* the connection's context is that of the running step; see table_locks.c */
    uint32_t logged_bytes;       /* of the rows that the transaction has changed */
    uint32_t snapshot_xmin, snapshot_xmax; /* unless the second is 0, all queries use this snapshot */
    struct ids snapshot_running;
    struct ids holders;          /* the processes for which a blocked step would wait */
    struct ids sequences;        /* those that the connection has used */
    struct ids unshared_tables;  /* those whose writers need the turn */
    uint32_t shared_bytes_max, notification_bytes_max; /* see sql/limits.py */
    uint8_t revision;            /* see `REVISION` in requests.py */
    uint8_t has_locked;          /* the step has asked for an explicit lock */
    uint8_t is_irreversible;     /* it has changed its session in a way that survives a rollback */
    uint8_t has_moved_cursors;   /* they are not as they were at the last hidden savepoint */
    uint8_t command_uses;        /* a bit for each `enum subject` that a management command has used */
    uint8_t has_prepared;        /* the step has run PREPARE or DEALLOCATE, perhaps in a function */
};

static struct shared_page *process_page;
static const volatile int64_t *given_time_us; /* if set, this is the wall clock, and there is no page */
static bool is_database, serves_sql;
static char *settings[SETTING_COUNT]; /* the environment that a child needs to load the shim */

static struct {
    uint64_t generation;      /* the last request that an application's process has joined */
    uint64_t born_generation; /* the request that has started it */
    uint64_t seeded_generation;
    int64_t monotonic_ns;     /* the highest value that any of its threads has seen */
    uint32_t program_hash, number;
    bool is_synchronous;      /* see hooks.c */
    bool needs_steady_clock;  /* Node.js; see its hook */
    enum { UNSUPERVISED, SETTLED, DAEMON } mode;
} process;

static __thread __attribute__((tls_model("initial-exec"))) struct {
    uint64_t generation, accepted_generation, born_generation;
    int64_t waited_ns, ticks_ns;
    int64_t last_wall_ns; /* the last value of the wall clock; 0 if the real clock was read */
    const void *reader;
    unsigned read_count, monotonic_read_count, empty_wait_count;
    int64_t late_work_ends_ns, task_work_ends_ns;
    struct sleep *loop_timers; /* its entry in the page, while its event loop has timers of this request */
    bool runs_loop;   /* a hook has reported tasks or timers of this request */
    bool runs_job;    /* a hook has reported that it runs a job of this request */
    bool has_written; /* to a store, during this request */
    bool is_root;     /* when it entered the request */
    bool is_timer;    /* it has woken up by itself, from a wait that no current request began */
    struct shared_page *lane_page; /* in a database: the page of the connection's lane, unless that is lane 0 */
} self;

#define page (self.lane_page ? self.lane_page : process_page)

static void join(void);
/* Such a process has one connection, which is from a lane of the adapter. */
static bool serves_sql_client(void) { return serves_sql && self.lane_page; }
static void observe_sql_session(void);
static void observe_sql_queries(void);
static bool admit_connection(const struct sockaddr *to, socklen_t size);
static uint64_t open_generation(void) { return page ? __atomic_load_n(&page->generation, __ATOMIC_ACQUIRE) : 0; }
static uint32_t count(uint32_t *counter) { return __atomic_fetch_add(counter, 1, __ATOMIC_RELAXED); }

static void enter(uint64_t generation) {
    self.generation = generation;
    self.waited_ns = self.ticks_ns = self.late_work_ends_ns = self.task_work_ends_ns = 0;
    self.read_count = self.monotonic_read_count = 0;
    self.empty_wait_count = self.has_written = self.runs_loop = self.runs_job = 0;
    self.loop_timers = NULL;
    self.is_root = !is_database && !geteuid();
}

/* In an application, all threads of a process that has joined are members. In a database, each joins by itself.
 * Under a supervisor, a process runs only for the open request, even if it has not joined. */
static bool in_request(void) {
    uint64_t generation = open_generation();
    if (!generation || (!process.mode && generation != (is_database ? self.generation : process.generation))) return false;
    if (self.generation != generation) enter(generation);
    return true;
}
static bool is_application(void) { return page && !is_database; }
static bool in_application(void) { return !is_database && in_request(); }
static bool has_joined(void) { return in_application() && process.generation == self.generation && process.mode != DAEMON; }
static bool has_accepted(void) { return self.accepted_generation && self.accepted_generation == open_generation(); }

static void *map_page(const char *path) {
    int fd = REAL(open)(path, O_RDWR | O_CLOEXEC | O_NOFOLLOW); /* A container can write to that directory. */
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof *page, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) {
        fprintf(stderr, "spare shim: cannot map %s: %m\n", path);
        _exit(127);
    }
    close(fd);
    return mapped;
}

/* Writes the path of an open file to `path`. Returns false for a pipe or a socket. */
static bool path_of(int fd, char path[PATH_MAX]) {
    static const char deleted[] = " (deleted)";
    char link[32];
    int saved = errno;
    sprintf(link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, PATH_MAX - 1), rest = size - (sizeof deleted - 1);
    errno = saved;
    if (size <= 0 || path[0] != '/') return false;
    path[rest > 0 && !memcmp(path + rest, deleted, sizeof deleted - 1) ? rest : size] = 0;
    return true;
}

static bool is_below(const char *path, const char *directory) {
    size_t size = strlen(directory);
    return !strncmp(path, directory, size) && (path[size] == '/' || !path[size]);
}

static bool is_database_address(const struct sockaddr_un *server, socklen_t size) {
    size_t start = offsetof(struct sockaddr_un, sun_path);
    return size > start && server->sun_family == AF_UNIX &&
           (memmem(server->sun_path, size - start, "/mysqld.sock", 12) ||
            memmem(server->sun_path, size - start, "/.s.PGSQL.", 10));
}

/* Returns the IPv4 address that `address` means, or zeros. Java reaches such addresses through IPv6 sockets. */
static struct sockaddr_in as_ipv4(const void *address, socklen_t size) {
    struct sockaddr_in four = {0};
    struct sockaddr_in6 six = {0};
    memcpy(&six, address, size < sizeof six ? size : sizeof six);
    if (six.sin6_family == AF_INET) memcpy(&four, &six, sizeof four);
    if (six.sin6_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&six.sin6_addr))
        four = (struct sockaddr_in){AF_INET, six.sin6_port, {six.sin6_addr.s6_addr32[3]}};
    return four;
}

static bool is_database_port(const void *server, socklen_t size) {
    unsigned port = ntohs(as_ipv4(server, size).sin_port);
    return port && (port == REDIS_PORT || port == page->database_ports[0] || port == page->database_ports[1]);
}

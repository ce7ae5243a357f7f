/* The shim's view of the shared page, and what each process and thread remembers. */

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

static bool may_have_id(const struct ids *set, uint32_t id) {
    for (unsigned at = 0; at < set->count; at++)
        if (at == IDS_MAX || set->ids[at] == id) return true;
    return false;
}

static void add_id(struct ids *set, uint32_t id) {
    if (!may_have_id(set, id) && set->count++ < IDS_MAX) set->ids[set->count - 1] = id;
}

static struct shared_page *process_page;
static const volatile int64_t *given_time_us; /* if set, this is the wall clock, and there is no page */
static bool is_database, is_postgresql, serves_sql;
static char *settings[SETTING_COUNT]; /* the environment that a child needs to load the shim */

static struct {
    uint64_t generation;      /* the last request that an application's process has joined */
    uint64_t seeded_generation, listed_generation, examined_generation;
    int64_t monotonic_ns;     /* the highest value that any of its threads has seen */
    uint32_t program_hash, number, client_send_count;
    bool is_synchronous;      /* see hooks.c */
    bool is_daemon;           /* it runs under a supervisor, as a kept server does too */
} process;

static __thread __attribute__((tls_model("initial-exec"))) struct {
    uint64_t generation, accepted_generation;
    int64_t waited_ns, ticks_ns;
    int64_t last_wall_ns; /* the last value of the wall clock; 0 if the real clock was read */
    const void *reader;
    unsigned read_count, monotonic_read_count, empty_wait_count;
    bool feigns_fork; /* see FEIGN_FORK in hooks.c */
    bool reads_instant; /* see clocks.c */
    bool is_root;     /* when it entered the request */
    struct shared_page *lane_page; /* in a database: the page of the connection's lane, unless that is lane 0 */
} self;

#define page (self.lane_page ? self.lane_page : process_page)

static void join(void);
static void join_if_helper(uint64_t generation);
/* Such a process has one connection, which is from a lane of the adapter. */
static bool serves_sql_client(void) { return serves_sql && self.lane_page; }
static void observe_sql_session(void);
static void observe_sql_queries(void);
static void count_commands(void);
static bool admit_connection(const struct sockaddr *to, socklen_t size);
static uint64_t open_generation(void) { return page ? __atomic_load_n(&page->generation, __ATOMIC_ACQUIRE) : 0; }

static void enter(uint64_t generation) {
    self.generation = generation;
    self.waited_ns = self.ticks_ns = 0;
    self.read_count = self.monotonic_read_count = self.empty_wait_count = 0;
    self.is_root = !is_database && !geteuid();
}

/* In an application, all threads of a process that has joined are members. In a database, each joins by itself.
 * Under a supervisor, a process runs only for the open request, even if it has not joined. */
static bool in_request(void) {
    uint64_t generation = open_generation();
    if (generation && generation != process.generation && !is_database && !is_daemon()) join_if_helper(generation);
    if (!generation || (!is_daemon() && generation != (is_database ? self.generation : process.generation))) return false;
    if (self.generation != generation) enter(generation);
    return true;
}
static bool is_daemon(void) { return process.is_daemon; }
static bool is_root(void) { return in_request() ? self.is_root : !geteuid(); }
static uint32_t program_hash(void) { return process.program_hash; }
static bool is_application(void) { return page && !is_database; }
static bool in_application(void) { return !is_database && in_request(); }
static bool has_joined(void) { return in_application() && process.generation == self.generation && !is_daemon(); }
static bool is_ordered_start(void) { return page->pid_offset == UINT32_MAX; } /* Its processes outlive it. */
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

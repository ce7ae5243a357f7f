/* Clocks. A preloaded library supplies them, because a system call filter would miss clock reads.
 *
 * Reading a clock does not advance it, because cold and warm processes read it a different number of times. So that
 * loops end, the clocks advance by each wait that expires (waits.c) and during a busy wait. The wall clock also advances
 * when a store changes (agreed/ticks.c).
 *
 * The wall clock shows the agreed time. The monotonic clock cannot: it must never go back, and timers need it between
 * requests, when it is real. It therefore stops at its real value when a process joins a request, and catches up
 * afterwards. Replicas agree on durations, but not on its value. All threads of a process share it.
 *
 * Under a supervisor, a process always reads that one's clocks, which the page shows. Its waits are left alone. It has
 * the same age on all replicas, so there a read of the wall clock's nanoseconds advances them by one.
 */

#define SPIN_READS 20000      /* this many consecutive clock reads from one call site indicate a busy wait */
#define SPIN_DOUBLINGS_MAX 10 /* up to 1 ms for each step, which is about the real time of that many reads */
#define DAEMON_SPIN_READS 4096 /* since its last wait, from any call site; then a step follows every 256 reads */
#define DAEMON_MONOTONIC_SPIN_READS (1 << 21) /* V8 times its own work, with a number of reads that varies */
#define MODE_QUESTION 0x5350   /* only a supervisor knows this timer */

enum clock_kind { WALL, MONOTONIC, CPU };

static int64_t to_ns(const struct timespec *time) {
    return time->tv_sec >= INT64_MAX / SECOND_NS / 2 ? INT64_MAX / 2 : time->tv_sec * SECOND_NS + time->tv_nsec;
}
static struct timespec from_ns(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

static enum clock_kind kind_of(clockid_t clock) {
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI) return WALL;
    return clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID ? CPU : MONOTONIC;
}

static void find_supervisor(void) {
    int saved = errno;
    process.is_daemon = REAL(syscall)(SYS_getitimer, MODE_QUESTION, NULL) > 0;
    errno = saved;
}

/* The clock against which the kernel, or else the supervisor, measures a deadline. */
static int64_t real_ns(clockid_t clock) {
    if (is_daemon()) return clock == CLOCK_REALTIME ? page->time_us * 1000 : page->daemon_monotonic_ns;
    struct timespec now;
    REAL(clock_gettime)(clock, &now);
    return to_ns(&now);
}

/* Moves the process's monotonic clock to `ns`, unless it is further already; returns its value. */
static int64_t advance_to(int64_t ns) {
    int64_t known = __atomic_load_n(&process.monotonic_ns, __ATOMIC_SEQ_CST);
    while (known < ns)
        if (__atomic_compare_exchange_n(&process.monotonic_ns, &known, ns, true, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST))
            return ns;
    return known;
}

static int64_t monotonic_ns(void) { return advance_to(!is_daemon() && in_request() ? 0 : real_ns(CLOCK_MONOTONIC)); }

/* Call this before the process joins a request. */
static void stop_monotonic_clock(void) { advance_to(real_ns(CLOCK_MONOTONIC)); }

/* An application's wall clock includes only the whole seconds of a thread's waits, because the number of short waits,
 * for example for a child process, differs between replicas. */
static int64_t shown_wait_ns(void) { return self.waited_ns - (is_database ? 0 : self.waited_ns % SECOND_NS); }

static int64_t agreed_wall_ns(void) { return page->time_us * 1000 + shown_wait_ns() + self.ticks_ns; }

/* PHP's uniqid() spins until the clock changes. The steps grow, so that a longer busy wait ends too. */
static void end_busy_wait(const void *reader, enum clock_kind kind) {
    /* A scheduler may wake up early on purpose, and then spin. */
    unsigned first = is_daemon() ? DAEMON_SPIN_READS : SPIN_READS, between = is_daemon() ? 256 : SPIN_READS;
    unsigned *count = &self.read_count;
    if (is_daemon() && kind != WALL) count = &self.monotonic_read_count, first = DAEMON_MONOTONIC_SPIN_READS;
    if (reader != self.reader && !is_daemon()) self.reader = reader, *count = 0;
    if (++*count < first || *count % between) return;
    unsigned doublings = (*count - first) / between;
    int64_t step_ns = 1000 << (doublings < SPIN_DOUBLINGS_MAX ? doublings : SPIN_DOUBLINGS_MAX);
    self.ticks_ns += step_ns;
    if (!is_database) advance_to(monotonic_ns() + step_ns);
}

/* The steps of a busy wait are forgotten at the next run. A daemon's clock then stands still, and does not go back. */
static int64_t supervised_wall_ns(bool is_unique) {
    int64_t wall_ns = real_ns(CLOCK_REALTIME) + self.ticks_ns + (is_unique ? count(&page->wall_reads) : page->wall_reads);
    int64_t back_ns = self.last_wall_ns - wall_ns;
    return 0 <= back_ns && back_ns < 3600 * SECOND_NS ? self.last_wall_ns + is_unique : wall_ns;
}

/* Programs take the nanoseconds of the wall clock for unique. A JVM reads them more often in a new domain, where it
 * unpacks and compiles its application. So there, only `Instant.now()` counts, and not during the start. */
static bool must_be_unique(clockid_t clock) {
    return clock == CLOCK_REALTIME && (strcmp(program_name, "java") || (self.reads_instant && page->has_started));
}

/* The JDK's library imports this from the JVM. Both are loaded by then, but not for all to see. */
int64_t JVM_GetNanoTimeAdjustment(void *environment, void *class, int64_t offset_s) {
    static __typeof__(&JVM_GetNanoTimeAdjustment) next;
    if (!next) next = dlsym(REAL(dlopen)("libjvm.so", RTLD_LAZY | RTLD_NOLOAD) ?: RTLD_NEXT, __func__);
    self.reads_instant = true;
    int64_t adjustment_ns = next(environment, class, offset_s);
    return self.reads_instant = false, adjustment_ns;
}

static int read_clock(clockid_t clock, struct timespec *time, bool is_fine, const void *reader) {
    enum clock_kind kind = kind_of(clock);
    if (given_time_us && kind == WALL) return *time = from_ns(*given_time_us * 1000), 0;
    bool is_member = (kind == WALL ? in_request() : in_application()) || (is_daemon() && kind != CPU);
    if (is_member) end_busy_wait(reader, kind);
    if (kind == WALL) self.last_wall_ns = is_daemon() ? supervised_wall_ns(is_fine && must_be_unique(clock))
                                         : is_member ? agreed_wall_ns() : 0;
    if (!(kind == MONOTONIC ? is_application() : is_member)) return REAL(clock_gettime)(clock, time);
    *time = from_ns(kind == WALL ? self.last_wall_ns : kind == MONOTONIC ? monotonic_ns() : self.ticks_ns);
    return 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    return read_clock(clock, time, true, __builtin_return_address(0));
}

int timespec_get(struct timespec *time, int base) {
    return base == TIME_UTC && !read_clock(CLOCK_REALTIME, time, true, __builtin_return_address(0)) ? base : 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec now;
    if (zone) memset(zone, 0, sizeof(struct timezone));
    read_clock(CLOCK_REALTIME, &now, false, __builtin_return_address(0));
    struct timeval *volatile result = time; /* declared non-null, but the kernel accepts NULL */
    if (result) *result = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    read_clock(CLOCK_REALTIME, &now, false, __builtin_return_address(0));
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
    return monotonic_ns() / (SECOND_NS / sysconf(_SC_CLK_TCK));
}

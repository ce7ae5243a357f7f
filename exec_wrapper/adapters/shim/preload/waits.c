/* Timed waits. A wait takes its real length, and advances the clocks by that length if it expires.
 *
 * During a request, the page lists when each wait will expire; see http/late_work.py.
 */

#define WALL_DEADLINE_MIN_S 400000000 /* deadlines this far beyond the monotonic clock's start are wall-clock times */
#define STATEMENT_WAIT_NS_MAX (5 * SECOND_NS) /* MariaDB sleeps in such steps, and waits for longer when it is idle */
#define EMPTY_WAITS 100

enum wait_kind {
    FOR_TIME,   /* a sleep */
    FOR_THREAD, /* a lock, a semaphore, a condition or a futex */
    FOR_EVENTS, /* descriptors or signals */
};

struct wait {
    enum wait_kind kind;
    int64_t length_ns; /* negative if there is no timeout */
    int64_t start_ns;
    uint64_t generation;
    struct sleep *sleep;
    int64_t thread;
    struct timespec deadline; /* in real time */
};

static void announce(struct wait *wait) {
    wait->thread = REAL(syscall)(SYS_gettid);
    for (struct sleep *sleep = page->sleeps; sleep < page->sleeps + SLEEPS_MAX && !wait->sleep; sleep++)
        if (__sync_bool_compare_and_swap(&sleep->thread, 0, wait->thread)) wait->sleep = sleep;
    if (wait->sleep) wait->sleep->due_ns = real_ns(CLOCK_MONOTONIC) + wait->length_ns;
}

/* A statement such as pg_sleep() leaves both the database and its client idle. */
static bool is_in_statement(const struct wait *wait) {
    return !serves_sql && (is_postgresql || wait->length_ns <= STATEMENT_WAIT_NS_MAX);
}

static bool awaits_connection(const struct wait *wait) { return wait->kind == FOR_EVENTS && has_accepted(); }

static struct wait begin_wait(enum wait_kind kind, int64_t length_ns) {
    if (is_daemon()) return (struct wait){kind, length_ns ? -1 : 0};
    struct wait wait = {kind, length_ns, .generation = in_request() ? self.generation : 0};
    if (length_ns <= 0) return wait;
    if (is_application()) wait.start_ns = monotonic_ns();
    if (is_database ? wait.generation && is_in_statement(&wait) : open_generation() && !awaits_connection(&wait))
        announce(&wait);
    return wait;
}

static bool is_wall_time(const struct timespec *deadline) {
    if (is_daemon()) return llabs(to_ns(deadline) - real_ns(CLOCK_REALTIME)) < llabs(to_ns(deadline) - monotonic_ns());
    return deadline->tv_sec >= WALL_DEADLINE_MIN_S;
}

/* The caller has computed the deadline from the shim's clocks, so convert it to real time. */
static struct wait begin_wait_until(enum wait_kind kind, const struct timespec *deadline) {
    bool is_wall = is_wall_time(deadline);
    if (is_daemon()) {
        int64_t ahead_ns = is_wall ? self.ticks_ns : monotonic_ns() - real_ns(CLOCK_MONOTONIC);
        return (struct wait){kind, -1, .deadline = from_ns(to_ns(deadline) > ahead_ns ? to_ns(deadline) - ahead_ns : 0)};
    }
    bool is_real = is_wall ? !self.last_wall_ns : !in_application();
    if (is_real && !is_application()) return (struct wait){kind, -1, .deadline = *deadline};
    int64_t now_ns = real_ns(is_wall ? CLOCK_REALTIME : CLOCK_MONOTONIC);
    int64_t length_ns = to_ns(deadline) - (is_real ? now_ns : is_wall ? self.last_wall_ns : monotonic_ns());
    struct wait wait = begin_wait(kind, length_ns < 0 ? 0 : length_ns);
    wait.deadline = is_real ? *deadline : from_ns(now_ns + wait.length_ns);
    return wait;
}

/* Loops such as `while now() <= deadline: poll(0)` need the clock to advance, whatever else the thread reads it for.
 * A supervisor wakes a thread exactly at its deadline. Puma's master then runs such a loop for each of the two clocks. */
static void count_empty_wait(void) {
    if (!in_application() || ++self.empty_wait_count % EMPTY_WAITS) return;
    advance_to(monotonic_ns() + 1000);
    if (is_daemon()) self.ticks_ns += 1000;
}

/* A request has only one synchronous worker, so the databases, Redis and its children can all see its waits. */
static void share_waits(void) {
    int64_t shown_ns = shown_wait_ns();
    self.waited_ns -= shown_ns;
    __atomic_fetch_add(&page->time_us, shown_ns / 1000, __ATOMIC_SEQ_CST);
    page->start_time_us += shown_ns / 1000;
}

static void end_wait(const struct wait *wait, bool has_expired) {
    if (wait->sleep) __sync_bool_compare_and_swap(&wait->sleep->thread, wait->thread, 0);
    if (!wait->length_ns && has_expired) count_empty_wait();
    if (is_daemon() && wait->length_ns) self.read_count = self.monotonic_read_count = self.empty_wait_count = 0;
    if (wait->length_ns <= 0 || !page) return;
    bool is_same_request = in_request() && wait->generation == self.generation;
    if (has_expired && is_same_request) self.waited_ns += wait->length_ns, self.read_count = 0;
    if (is_database) return;
    if (has_expired) advance_to(wait->start_ns + wait->length_ns);
    if (has_expired && is_same_request && process.is_synchronous && has_accepted() && wait->kind == FOR_TIME) share_waits();
}

/* The body of a function that waits. `call` may use `&wait.deadline`, and `has_expired` may use `result`. */
#define WAIT(begin, call, has_expired) { \
    struct wait wait = begin; \
    long result = call; \
    end_wait(&wait, has_expired); \
    return result; }
#define WAIT_UNTIL(kind, call, has_expired) WAIT(begin_wait_until(kind, deadline), call, has_expired)
#define WAIT_FOR(kind, length_ns, call) WAIT(begin_wait(kind, length_ns), call, result == 0)
#define TIMED_OUT (result && errno == ETIMEDOUT)

static int64_t length_of(const struct timespec *length) { return length ? to_ns(length) : -1; }

/* Before glibc 2.36, dlsym returns the version for an older layout of pthread_cond_t. */
#define REAL_FOR_THREAD(name) ({ \
    static void *next; \
    if (!next) next = dlvsym(RTLD_NEXT, #name, "GLIBC_2.3.2"); \
    next ? (__typeof__(&name))next : REAL(name); })

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline)
    WAIT_UNTIL(FOR_THREAD, REAL_FOR_THREAD(pthread_cond_timedwait)(condition, mutex, &wait.deadline),
               result == ETIMEDOUT)
int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline)
    WAIT_UNTIL(FOR_THREAD, REAL(pthread_cond_clockwait)(condition, mutex, clock, &wait.deadline),
               result == ETIMEDOUT)

/* Overrides a function whose last argument is a deadline, and which returns an error number. */
#define TIMED(name, parameters, ...) \
    int name parameters WAIT_UNTIL(FOR_THREAD, REAL(name)(__VA_ARGS__, &wait.deadline), result == ETIMEDOUT)
#define DEADLINE const struct timespec *deadline
TIMED(pthread_mutex_timedlock, (pthread_mutex_t *lock, DEADLINE), lock)
TIMED(pthread_mutex_clocklock, (pthread_mutex_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_timedrdlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_timedwrlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_clockrdlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_clockwrlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
int sem_timedwait(sem_t *semaphore, DEADLINE)
    WAIT_UNTIL(FOR_THREAD, REAL(sem_timedwait)(semaphore, &wait.deadline), TIMED_OUT)
int sem_clockwait(sem_t *semaphore, clockid_t clock, DEADLINE)
    WAIT_UNTIL(FOR_THREAD, REAL(sem_clockwait)(semaphore, clock, &wait.deadline), TIMED_OUT)

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    if (!(flags & TIMER_ABSTIME)) WAIT_FOR(FOR_TIME, length_of(time), REAL(clock_nanosleep)(clock, flags, time, left))
    if (kind_of(clock) == MONOTONIC && is_application()) clock = CLOCK_MONOTONIC; /* as in read_clock */
    WAIT(begin_wait_until(FOR_TIME, time), REAL(clock_nanosleep)(clock, flags, &wait.deadline, left), result == 0)
}
int nanosleep(const struct timespec *length, struct timespec *left)
    WAIT_FOR(FOR_TIME, length_of(length), REAL(nanosleep)(length, left))
int usleep(useconds_t length_us) WAIT_FOR(FOR_TIME, length_us * 1000LL, REAL(usleep)(length_us))
unsigned sleep(unsigned length_s) WAIT_FOR(FOR_TIME, length_s * SECOND_NS, REAL(sleep)(length_s))

#define POLLING(size) (size ? FOR_EVENTS : FOR_TIME)
int poll(struct pollfd *fds, nfds_t size, int length_ms)
    WAIT_FOR(POLLING(size), length_ms * 1000000LL, REAL(poll)(fds, size, length_ms))
int ppoll(struct pollfd *fds, nfds_t size, const struct timespec *length, const sigset_t *mask)
    WAIT_FOR(POLLING(size), length_of(length), REAL(ppoll)(fds, size, length, mask))
int __poll_chk(struct pollfd *fds, nfds_t size, int length_ms, size_t capacity) {
    if (size > capacity / sizeof *fds) abort();
    return poll(fds, size, length_ms);
}
int __ppoll_chk(struct pollfd *fds, nfds_t size, const struct timespec *length, const sigset_t *mask, size_t capacity) {
    if (size > capacity / sizeof *fds) abort();
    return ppoll(fds, size, length, mask);
}
int select(int size, fd_set *reading, fd_set *writing, fd_set *failing, struct timeval *length)
    WAIT_FOR(POLLING(size), length ? to_ns(&(struct timespec){length->tv_sec, length->tv_usec * 1000}) : -1,
             REAL(select)(size, reading, writing, failing, length))
int pselect(int size, fd_set *reading, fd_set *writing, fd_set *failing, const struct timespec *length,
            const sigset_t *mask)
    WAIT_FOR(POLLING(size), length_of(length), REAL(pselect)(size, reading, writing, failing, length, mask))
int epoll_wait(int fd, struct epoll_event *events, int size, int length_ms) {
    if (cancels_lock_wait()) return errno = EINTR, -1;
    WAIT_FOR(FOR_EVENTS, length_ms * 1000000LL, REAL(epoll_wait)(fd, events, size, length_ms))
}
int epoll_pwait(int fd, struct epoll_event *events, int size, int length_ms, const sigset_t *mask)
    WAIT_FOR(FOR_EVENTS, length_ms * 1000000LL, REAL(epoll_pwait)(fd, events, size, length_ms, mask))
#if __GLIBC_PREREQ(2, 35)
int epoll_pwait2(int fd, struct epoll_event *events, int size, const struct timespec *length, const sigset_t *mask)
    WAIT_FOR(FOR_EVENTS, length_of(length), REAL(epoll_pwait2)(fd, events, size, length, mask))
#endif
int sigtimedwait(const sigset_t *signals, siginfo_t *signal, const struct timespec *length)
    WAIT(begin_wait(FOR_EVENTS, length_of(length)), REAL(sigtimedwait)(signals, signal, length),
         result < 0 && errno == EAGAIN)

/* futex(2), as C++ and Rust call it. */
static long wait_on_futex(const long a[6]) {
    const struct timespec *deadline = (void *)a[3];
    if (!deadline) return REAL(syscall)(SYS_futex, a[0], a[1], a[2], a[3], a[4], a[5]);
    if ((a[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET)
        WAIT_UNTIL(FOR_THREAD, REAL(syscall)(SYS_futex, a[0], a[1], a[2], &wait.deadline, a[4], a[5]), TIMED_OUT)
    WAIT(begin_wait(FOR_THREAD, to_ns(deadline)), REAL(syscall)(SYS_futex, a[0], a[1], a[2], a[3]), TIMED_OUT)
}

/* Timed waits. A wait takes its real length, and advances the clocks by that length if it expires.
 *
 * Waits also show what a thread is working for. One that a request has started or woken, and that then sleeps, will go
 * on with the request's work: the page lists it, and the adapter waits for it. One that wakes up by itself is a timer,
 * and its writes are strays.
 */

#define WALL_DEADLINE_MIN_S 400000000 /* later deadlines are wall-clock times, earlier ones monotonic */
#define PATIENCE_NS (5 * SECOND_NS)
#define LOCK_WAIT_NS_MAX 10000000 /* Python waits 5 ms at a time for its interpreter lock */

enum wait_kind {
    FOR_TIME,   /* a sleep */
    FOR_THREAD, /* a lock, a condition or a semaphore */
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

/* Whether a thread that is about to wait will continue the request's work. A thread that polls, and a new one that
 * waits in a pool, look the same at first. So a thread gets only PATIENCE_NS, unless it sleeps after a write. */
static bool continues_request(const struct wait *wait) {
    if (process.born_generation == wait->generation) return true;
    if (self.is_timer || has_accepted()) return false; /* The barrier waits for the thread that accepts. */
    if (wait->kind == FOR_TIME && self.has_written) return true;
    if (wait->kind != FOR_TIME && self.born_generation != wait->generation) return false;
    int64_t now_ns = real_ns(CLOCK_MONOTONIC);
    if (!self.patience_ends_ns) self.patience_ends_ns = now_ns + PATIENCE_NS;
    return now_ns + wait->length_ns <= self.patience_ends_ns;
}

static void announce(struct wait *wait) {
    wait->thread = REAL(syscall)(SYS_gettid);
    for (struct sleep *sleep = page->sleeps; sleep < page->sleeps + SLEEPS_MAX && !wait->sleep; sleep++)
        if (__sync_bool_compare_and_swap(&sleep->thread, 0, wait->thread)) wait->sleep = sleep;
    if (wait->sleep) wait->sleep->due_ns = real_ns(CLOCK_MONOTONIC) + wait->length_ns;
}

static struct wait begin_wait(enum wait_kind kind, int64_t length_ns) {
    struct wait wait = {kind, length_ns, .generation = in_request() ? self.generation : 0};
    if (length_ns <= 0 || !is_application()) return wait;
    wait.start_ns = monotonic_ns();
    if (wait.generation && continues_request(&wait)) announce(&wait);
    return wait;
}

/* The caller has computed the deadline from the shim's clocks, so convert it to real time. */
static struct wait begin_wait_until(enum wait_kind kind, const struct timespec *deadline) {
    bool is_wall = deadline->tv_sec >= WALL_DEADLINE_MIN_S;
    bool is_real = is_wall ? !self.last_wall_ns : !in_application();
    if (is_real && !is_application()) return (struct wait){kind, -1, .deadline = *deadline};
    int64_t now_ns = real_ns(is_wall ? CLOCK_REALTIME : CLOCK_MONOTONIC);
    int64_t length_ns = to_ns(deadline) - (is_real ? now_ns : is_wall ? self.last_wall_ns : monotonic_ns());
    struct wait wait = begin_wait(kind, length_ns < 0 ? 0 : length_ns);
    wait.deadline = is_real ? *deadline : from_ns(now_ns + wait.length_ns);
    return wait;
}

/* After a timer has disturbed a request, the adapter has timers fire late, so that the next attempt succeeds. A mutex
 * that the wait has reacquired is released meanwhile. The delay is limited: the request may need the timer. */
static void hold_timer(pthread_mutex_t *mutex) {
    if (!page->holds_timers) return;
    int64_t end_ns = real_ns(CLOCK_MONOTONIC) + PATIENCE_NS;
    if (mutex) pthread_mutex_unlock(mutex);
    while (__atomic_load_n(&page->holds_timers, __ATOMIC_SEQ_CST) && real_ns(CLOCK_MONOTONIC) < end_ns)
        REAL(nanosleep)(&(struct timespec){0, 20000000}, NULL);
    if (mutex) pthread_mutex_lock(mutex);
}

static void end_wait(const struct wait *wait, bool has_expired, pthread_mutex_t *mutex) {
    if (wait->sleep) __sync_bool_compare_and_swap(&wait->sleep->thread, wait->thread, 0);
    if (wait->length_ns <= 0 || !page) return;
    bool is_same_request = in_request() && wait->generation == self.generation;
    if (has_expired && is_same_request) self.waited_ns += wait->length_ns, self.read_count = 0;
    if (is_database) return;
    if (has_expired) advance_to(wait->start_ns + wait->length_ns);
    if (mutex && wait->length_ns <= LOCK_WAIT_NS_MAX) return;
    self.is_timer = has_expired && (self.is_timer || !is_same_request);
    int saved = errno;
    if (self.is_timer && wait->kind != FOR_EVENTS && !has_accepted()) hold_timer(mutex);
    errno = saved;
}

/* The body of a function that waits. `call` may use `&wait.deadline`, and `has_expired` may use `result`. */
#define WAIT(begin, call, has_expired, mutex) { \
    struct wait wait = begin; \
    long result = call; \
    end_wait(&wait, has_expired, mutex); \
    return result; }
#define WAIT_UNTIL(call, has_expired) WAIT(begin_wait_until(FOR_THREAD, deadline), call, has_expired, NULL)
#define WAIT_FOR(kind, length_ns, call) WAIT(begin_wait(kind, length_ns), call, result == 0, NULL)
#define TIMED_OUT (result && errno == ETIMEDOUT)

static int64_t length_of(const struct timespec *length) { return length ? to_ns(length) : -1; }

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    /* Before glibc 2.36, dlsym returns the version for an older layout of pthread_cond_t. */
    static __typeof__(&pthread_cond_timedwait) next;
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!next) next = REAL(pthread_cond_timedwait);
    WAIT(begin_wait_until(FOR_THREAD, deadline), next(condition, mutex, &wait.deadline), result == ETIMEDOUT, mutex)
}
int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline)
    WAIT(begin_wait_until(FOR_THREAD, deadline), REAL(pthread_cond_clockwait)(condition, mutex, clock, &wait.deadline),
         result == ETIMEDOUT, mutex)

/* Overrides a function whose last argument is a deadline, and which returns an error number. */
#define TIMED(name, parameters, ...) \
    int name parameters WAIT_UNTIL(REAL(name)(__VA_ARGS__, &wait.deadline), result == ETIMEDOUT)
#define DEADLINE const struct timespec *deadline
TIMED(pthread_mutex_timedlock, (pthread_mutex_t *lock, DEADLINE), lock)
TIMED(pthread_mutex_clocklock, (pthread_mutex_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_timedrdlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_timedwrlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_clockrdlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_clockwrlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
int sem_timedwait(sem_t *semaphore, DEADLINE) WAIT_UNTIL(REAL(sem_timedwait)(semaphore, &wait.deadline), TIMED_OUT)
int sem_clockwait(sem_t *semaphore, clockid_t clock, DEADLINE)
    WAIT_UNTIL(REAL(sem_clockwait)(semaphore, clock, &wait.deadline), TIMED_OUT)

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    if (!(flags & TIMER_ABSTIME)) WAIT_FOR(FOR_TIME, length_of(time), REAL(clock_nanosleep)(clock, flags, time, left))
    if (kind_of(clock) == MONOTONIC && is_application()) clock = CLOCK_MONOTONIC; /* as in read_clock */
    WAIT(begin_wait_until(FOR_TIME, time), REAL(clock_nanosleep)(clock, flags, &wait.deadline, left), result == 0, NULL)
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
int epoll_wait(int fd, struct epoll_event *events, int size, int length_ms)
    WAIT_FOR(FOR_EVENTS, length_ms * 1000000LL, REAL(epoll_wait)(fd, events, size, length_ms))
int epoll_pwait(int fd, struct epoll_event *events, int size, int length_ms, const sigset_t *mask)
    WAIT_FOR(FOR_EVENTS, length_ms * 1000000LL, REAL(epoll_pwait)(fd, events, size, length_ms, mask))
#if __GLIBC_PREREQ(2, 35)
int epoll_pwait2(int fd, struct epoll_event *events, int size, const struct timespec *length, const sigset_t *mask)
    WAIT_FOR(FOR_EVENTS, length_of(length), REAL(epoll_pwait2)(fd, events, size, length, mask))
#endif
int sigtimedwait(const sigset_t *signals, siginfo_t *signal, const struct timespec *length)
    WAIT(begin_wait(FOR_EVENTS, length_of(length)), REAL(sigtimedwait)(signals, signal, length),
         result < 0 && errno == EAGAIN, NULL)

/* futex(2) with a timeout, as C++ and Rust call it. */
static long wait_on_futex(const long a[6]) {
    const struct timespec *deadline = (void *)a[3];
    if ((a[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET)
        WAIT_UNTIL(REAL(syscall)(SYS_futex, a[0], a[1], a[2], &wait.deadline, a[4], a[5]), TIMED_OUT)
    WAIT(begin_wait(FOR_THREAD, to_ns(deadline)), REAL(syscall)(SYS_futex, a[0], a[1], a[2], a[3]), TIMED_OUT, NULL)
}

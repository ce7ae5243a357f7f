/* Timed waits. A wait takes its real length, and advances the clocks by that length if it expires.
 *
 * Waits also show what a thread is working for. One that a request has started or woken, and that then sleeps, will go
 * on with the request's work: the page lists it, and the adapter waits for it. One that wakes up by itself is a timer,
 * and its writes are strays.
 */

#define WALL_DEADLINE_MIN_S 400000000 /* deadlines this far beyond the monotonic clock's start are wall-clock times */
#define LATE_WORK_NS_MAX (5 * SECOND_NS)
#define HOLD_STEP_NS 20000000
#define EMPTY_WAITS 100
#define LOCK_WAIT_NS_MAX 10000000 /* Python waits 5 ms at a time for its interpreter lock */

enum wait_kind {
    FOR_TIME,      /* a sleep */
    FOR_LOCK,      /* a lock or a semaphore */
    FOR_CONDITION, /* a condition or a futex */
    FOR_EVENTS,    /* descriptors or signals */
};

struct wait {
    enum wait_kind kind;
    int64_t length_ns; /* negative if there is no timeout */
    int64_t start_ns, held_until_ns;
    uint64_t generation;
    struct sleep *sleep;
    int64_t thread;
    struct timespec deadline; /* in real time */
};

static bool ends_in_time(const struct wait *wait, int64_t *end_ns) {
    int64_t now_ns = real_ns(CLOCK_MONOTONIC);
    if (!*end_ns) *end_ns = now_ns + LATE_WORK_NS_MAX;
    return now_ns + wait->length_ns <= *end_ns;
}

/* Whether a thread that is about to wait will continue the request's work. A thread that polls, and a new one that
 * waits in a pool, look the same at first. So a thread gets only LATE_WORK_NS_MAX, unless it sleeps after a write,
 * or a hook knows that it runs a job. A job that waits for events may only be keeping a connection alive. */
static bool continues_request(const struct wait *wait) {
    if (process.born_generation == wait->generation) return true;
    if (self.is_timer) return false;
    /* The thread that accepts may be waiting for the next connection, but these two kinds never sleep for that. In a
     * container, any sleep counts, because another worker may answer the barrier. */
    bool sleeps_for_request = self.runs_loop || process.is_synchronous || container.kept.count;
    if (has_accepted() && !(wait->kind == FOR_TIME && sleeps_for_request)) return false;
    if (wait->kind == FOR_TIME && self.has_written) return true;
    if (wait->kind != FOR_EVENTS && self.runs_job) return true;
    if (wait->kind != FOR_TIME && self.born_generation != wait->generation) return false;
    return ends_in_time(wait, &self.late_work_ends_ns);
}

/* An older thread of a pool may wait on behalf of a task, or for its next job. So the adapter waits for it only while
 * a task of the request is unfinished. */
static bool may_continue_task(const struct wait *wait) {
    if (!page->loop_work || self.is_timer || self.runs_loop || has_accepted()) return false;
    if (wait->kind == FOR_TIME || self.born_generation == wait->generation) return false;
    if (wait->kind == FOR_CONDITION && wait->length_ns <= LOCK_WAIT_NS_MAX) return false;
    return ends_in_time(wait, &self.task_work_ends_ns);
}

static void announce(struct wait *wait) {
    wait->thread = REAL(syscall)(SYS_gettid);
    for (struct sleep *sleep = page->sleeps; sleep < page->sleeps + SLEEPS_MAX && !wait->sleep; sleep++)
        if (__sync_bool_compare_and_swap(&sleep->thread, 0, wait->thread)) wait->sleep = sleep;
    if (wait->sleep) wait->sleep->due_ns = real_ns(CLOCK_MONOTONIC) + wait->length_ns;
}

static struct wait begin_wait(enum wait_kind kind, int64_t length_ns) {
    if (process.mode) return (struct wait){kind, length_ns ? -1 : 0};
    struct wait wait = {kind, length_ns, .generation = in_request() ? self.generation : 0};
    /* A statement such as pg_sleep() leaves both the database and its client idle. */
    if (is_database && !serves_sql && wait.generation && length_ns > 0 && length_ns <= LATE_WORK_NS_MAX) announce(&wait);
    if (length_ns <= 0 || !is_application()) return wait;
    wait.start_ns = monotonic_ns();
    if (wait.generation && continues_request(&wait)) announce(&wait);
    else if (wait.generation && may_continue_task(&wait)) {
        announce(&wait);
        if (wait.sleep) wait.sleep->due_ns *= -1;
    }
    return wait;
}

static bool is_wall_time(const struct timespec *deadline) {
    if (process.mode) return llabs(to_ns(deadline) - real_ns(CLOCK_REALTIME)) < llabs(to_ns(deadline) - monotonic_ns());
    return deadline->tv_sec >= WALL_DEADLINE_MIN_S + monotonic_offset_ns() / SECOND_NS;
}

/* The caller has computed the deadline from the shim's clocks, so convert it to real time. */
static struct wait begin_wait_until(enum wait_kind kind, const struct timespec *deadline) {
    bool is_wall = is_wall_time(deadline);
    if (process.mode) {
        int64_t ahead_ns = is_wall ? self.ticks_ns : monotonic_ns() - real_ns(CLOCK_MONOTONIC);
        return (struct wait){kind, -1, .deadline = from_ns(to_ns(deadline) > ahead_ns ? to_ns(deadline) - ahead_ns : 0)};
    }
    bool is_real = is_wall ? !self.last_wall_ns : !in_application() && !monotonic_offset_ns();
    if (is_real && !is_application()) return (struct wait){kind, -1, .deadline = *deadline};
    int64_t now_ns = real_ns(is_wall ? CLOCK_REALTIME : CLOCK_MONOTONIC);
    int64_t length_ns = to_ns(deadline) - (is_real ? now_ns : is_wall ? self.last_wall_ns : monotonic_ns());
    struct wait wait = begin_wait(kind, length_ns < 0 ? 0 : length_ns);
    wait.deadline = is_real ? *deadline : from_ns(now_ns + wait.length_ns);
    return wait;
}

/* Loops such as `while now() <= deadline: poll(0)` need the clock to advance, whatever else the thread reads it for. */
static void count_empty_wait(void) {
    if (in_application() && ++self.empty_wait_count % EMPTY_WAITS == 0) advance_to(monotonic_ns() + 1000);
}

static void end_wait(const struct wait *wait, bool has_expired) {
    if (wait->sleep) __sync_bool_compare_and_swap(&wait->sleep->thread, wait->thread, 0);
    if (!wait->length_ns && has_expired) count_empty_wait();
    if (process.mode && wait->length_ns) self.read_count = self.monotonic_read_count = 0;
    if (wait->length_ns <= 0 || !page) return;
    bool is_same_request = in_request() && wait->generation == self.generation;
    if (has_expired && is_same_request) self.waited_ns += wait->length_ns, self.read_count = 0;
    if (is_database) return;
    if (has_expired && (is_same_request || !monotonic_offset_ns())) advance_to(wait->start_ns + wait->length_ns);
    if (wait->kind == FOR_CONDITION && wait->length_ns <= LOCK_WAIT_NS_MAX) return;
    self.is_timer = has_expired && (self.is_timer || !is_same_request);
}

/* After a timer has disturbed a request, the adapter has timers fire late, so that the next attempt succeeds. Returns
 * whether a wait that has expired goes on until its new deadline. The delay is limited: a request may need it. */
static bool is_held(struct wait *wait) {
    if (!is_application() || wait->length_ns <= 0) return false;
    if (!__atomic_load_n(&page->holds_timers, __ATOMIC_SEQ_CST)) return false;
    bool is_for_request = !self.is_timer && wait->generation && wait->generation == open_generation();
    int64_t now_ns = real_ns(CLOCK_MONOTONIC);
    if (!wait->held_until_ns) wait->held_until_ns = now_ns + LATE_WORK_NS_MAX;
    if (is_for_request || has_accepted() || now_ns > wait->held_until_ns) return false;
    wait->deadline = from_ns((is_wall_time(&wait->deadline) ? real_ns(CLOCK_REALTIME) : now_ns) + HOLD_STEP_NS);
    return true;
}

/* The body of a function that waits. `call` may use `&wait.deadline`, and `has_expired` may use `result`.
 *
 * A held wait for a lock or a semaphore is repeated, so that the request can still wake the thread. One for a condition
 * or for events is not held, because the thread could miss what it waits for. */
#define WAIT(begin, call, has_expired) { \
    struct wait wait = begin; \
    long result = call; \
    while (wait.kind == FOR_LOCK && (has_expired) && is_held(&wait)) result = call; \
    while (wait.kind == FOR_TIME && (has_expired) && is_held(&wait)) \
        REAL(nanosleep)(&(struct timespec){0, HOLD_STEP_NS}, NULL); \
    end_wait(&wait, has_expired); \
    return result; }
#define WAIT_UNTIL(kind, call, has_expired) WAIT(begin_wait_until(kind, deadline), call, has_expired)
#define WAIT_FOR(kind, length_ns, call) WAIT(begin_wait(kind, length_ns), call, result == 0)

/* The body of a function that waits without a timeout. An idle thread that a request wakes is working for it. */
#define WAIT_UNTIMED(call) { \
    uint64_t generation = open_generation(); \
    long result = call; \
    if (self.is_timer && in_request() && self.generation != generation) self.is_timer = false; \
    return result; }
#define TIMED_OUT (result && errno == ETIMEDOUT)

static int64_t length_of(const struct timespec *length) { return length ? to_ns(length) : -1; }

/* Before glibc 2.36, dlsym returns the version for an older layout of pthread_cond_t. */
#define REAL_FOR_CONDITION(name) ({ \
    static void *next; \
    if (!next) next = dlvsym(RTLD_NEXT, #name, "GLIBC_2.3.2"); \
    next ? (__typeof__(&name))next : REAL(name); })

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex)
    WAIT_UNTIMED(REAL_FOR_CONDITION(pthread_cond_wait)(condition, mutex))
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline)
    WAIT_UNTIL(FOR_CONDITION, REAL_FOR_CONDITION(pthread_cond_timedwait)(condition, mutex, &wait.deadline),
               result == ETIMEDOUT)
int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline)
    WAIT_UNTIL(FOR_CONDITION, REAL(pthread_cond_clockwait)(condition, mutex, clock, &wait.deadline),
               result == ETIMEDOUT)

/* Overrides a function whose last argument is a deadline, and which returns an error number. */
#define TIMED(name, parameters, ...) \
    int name parameters WAIT_UNTIL(FOR_LOCK, REAL(name)(__VA_ARGS__, &wait.deadline), result == ETIMEDOUT)
#define DEADLINE const struct timespec *deadline
TIMED(pthread_mutex_timedlock, (pthread_mutex_t *lock, DEADLINE), lock)
TIMED(pthread_mutex_clocklock, (pthread_mutex_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_timedrdlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_timedwrlock, (pthread_rwlock_t *lock, DEADLINE), lock)
TIMED(pthread_rwlock_clockrdlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
TIMED(pthread_rwlock_clockwrlock, (pthread_rwlock_t *lock, clockid_t clock, DEADLINE), lock, clock)
int sem_wait(sem_t *semaphore) WAIT_UNTIMED(REAL(sem_wait)(semaphore))
int sem_timedwait(sem_t *semaphore, DEADLINE)
    WAIT_UNTIL(FOR_LOCK, REAL(sem_timedwait)(semaphore, &wait.deadline), TIMED_OUT)
int sem_clockwait(sem_t *semaphore, clockid_t clock, DEADLINE)
    WAIT_UNTIL(FOR_LOCK, REAL(sem_clockwait)(semaphore, clock, &wait.deadline), TIMED_OUT)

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

/* The kernel does not know the agreed monotonic clock. */
int timerfd_settime(int fd, int flags, const struct itimerspec *time, struct itimerspec *former) {
    if (!monotonic_offset_ns() || !(flags & TFD_TIMER_ABSTIME) || !to_ns(&time->it_value) || is_wall_time(&time->it_value))
        return REAL(timerfd_settime)(fd, flags, time, former);
    int64_t length_ns = to_ns(&time->it_value) - monotonic_ns();
    struct itimerspec relative = {time->it_interval, from_ns(length_ns > 0 ? length_ns : 1)};
    return REAL(timerfd_settime)(fd, 0, &relative, former);
}

/* futex(2), as C++ and Rust call it. */
static long wait_on_futex(const long a[6]) {
    const struct timespec *deadline = (void *)a[3];
    if (!deadline) WAIT_UNTIMED(REAL(syscall)(SYS_futex, a[0], a[1], a[2], a[3], a[4], a[5]))
    if ((a[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET)
        WAIT_UNTIL(FOR_CONDITION, REAL(syscall)(SYS_futex, a[0], a[1], a[2], &wait.deadline, a[4], a[5]), TIMED_OUT)
    WAIT(begin_wait(FOR_CONDITION, to_ns(deadline)), REAL(syscall)(SYS_futex, a[0], a[1], a[2], a[3]), TIMED_OUT)
}

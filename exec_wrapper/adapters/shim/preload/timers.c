/* Timers of the kernel, which end a wait that has no timeout. See http/late_work.py.
 *
 * /proc shows whether a timerfd is set, but not whether an alarm or a POSIX timer is. So the page lists those.
 */

static bool has_ended(pid_t id) {
    int saved = errno;
    bool is_gone = bare_call(SYS_kill, id, 0, 0, 0, 0, 0) && errno == ESRCH;
    return errno = saved, is_gone;
}

/* A *key* is the process's id, with a number for the timer in its upper half. An entry may be older than the request. */
static struct sleep *entry_for_alarm(int64_t key, bool creates) {
    struct sleep *const end = page->alarms + ALARM_SLOTS;
    for (struct sleep *entry = page->alarms; entry < end; entry++)
        if (entry->thread == key) return entry;
    while (creates) { /* Take a free entry, one of a process that has ended, or else the one that is due first. */
        struct sleep *chosen = page->alarms;
        int64_t former = chosen->thread;
        for (struct sleep *entry = page->alarms; entry < end; entry++) {
            int64_t owner = entry->thread;
            bool is_free = !owner || has_ended((pid_t)owner);
            if (is_free || entry->due_ns < chosen->due_ns) chosen = entry, former = owner;
            if (is_free) break;
        }
        if (__sync_bool_compare_and_swap(&chosen->thread, former, key)) return chosen;
    }
    return NULL;
}

static void list_alarm(uint32_t number, int64_t length_ns, bool repeats) {
    if (!is_application() || is_daemon()) return;
    struct sleep *own = entry_for_alarm((uint64_t)number << 32 | REAL(getpid)(), length_ns);
    if (own && length_ns) own->due_ns = repeats ? INT64_MAX : real_ns(CLOCK_MONOTONIC) + length_ns;
    else if (own) own->thread = 0;
}

unsigned alarm(unsigned length_s) {
    unsigned left_s = REAL(alarm)(length_s);
    return list_alarm(0, length_s * SECOND_NS, false), left_s;
}

static int64_t timeval_ns(const struct timeval *time) { return to_ns(&(struct timespec){time->tv_sec, time->tv_usec * 1000}); }

int setitimer(__itimer_which_t kind, const struct itimerval *time, struct itimerval *former) {
    if (put_message) return 0; /* See the timeouts in sessions.c. */
    struct itimerval given = time ? *time : (struct itimerval){0};
    int result = REAL(setitimer)(kind, time, former);
    if (!result && kind == ITIMER_REAL) list_alarm(0, timeval_ns(&given.it_value), timeval_ns(&given.it_interval));
    return result;
}

/* Before glibc 2.34, these are in librt, which only an extension may have loaded, and dlsym returns an older version. */
#define REAL_FOR_TIMER(name) ({ \
    static void *next; \
    if (!next) next = dlvsym(RTLD_NEXT, #name, "GLIBC_2.3.3") ?: dlsym(RTLD_NEXT, #name); \
    if (!next) next = dlvsym(REAL(dlopen)("librt.so.1", RTLD_LAZY), #name, "GLIBC_2.3.3") ?: (void *)lacking; \
    (__typeof__(&name))next; })

/* A signal handler may set a timer, and must not look a function up. */
static __typeof__(&timer_settime) set_real_timer;
static __typeof__(&timer_gettime) get_real_timer;

/* Those of this process that act for the application. Profilers and Ruby's scheduler use the others. */
static struct { timer_t id; pid_t process; } acting_timers[ALARM_SLOTS];

static uint32_t number_of_timer(timer_t id) {
    for (uint32_t at = 0; at < ALARM_SLOTS; at++)
        if (acting_timers[at].process && acting_timers[at].id == id && acting_timers[at].process == REAL(getpid)())
            return at + 1;
    return 0;
}

int timer_create(clockid_t clock, struct sigevent *event, timer_t *id) {
    set_real_timer = REAL_FOR_TIMER(timer_settime), get_real_timer = REAL_FOR_TIMER(timer_gettime);
    int result = REAL_FOR_TIMER(timer_create)(clock, event, id);
    int how = event ? event->sigev_notify : SIGEV_SIGNAL, signal = event && how != SIGEV_THREAD ? event->sigev_signo : 0;
    if (result || kind_of(clock) == CPU || how == SIGEV_NONE || signal == SIGVTALRM || signal == SIGPROF) return result;
    for (pid_t at = 0, own = REAL(getpid)(); at < ALARM_SLOTS; at++) { /* A child inherits no timer. */
        pid_t former = acting_timers[at].process;
        if (former != own && __sync_bool_compare_and_swap(&acting_timers[at].process, former, own))
            return acting_timers[at].id = *id, 0;
    }
    return 0;
}

int timer_settime(timer_t id, int flags, const struct itimerspec *time, struct itimerspec *former) {
    struct itimerspec left;
    int result = (set_real_timer ?: REAL_FOR_TIMER(timer_settime))(id, flags, time, former);
    uint32_t number = result ? 0 : number_of_timer(id);
    if (number && !get_real_timer(id, &left)) list_alarm(number, to_ns(&left.it_value), to_ns(&left.it_interval));
    return result;
}

int timer_delete(timer_t id) {
    uint32_t number = number_of_timer(id);
    if (number) list_alarm(number, 0, false), acting_timers[number - 1].process = 0;
    return REAL_FOR_TIMER(timer_delete)(id);
}

/* The adapter then looks at the processes, even if they seem to be synchronous. */
static long note_timer_file(long result) {
    if (in_application()) page->may_have_loop = true;
    return result;
}
OVERRIDE(timerfd_settime, note_timer_file)

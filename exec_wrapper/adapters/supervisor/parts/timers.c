/* Timers that the kernel would run on the real clock: alarm(), setitimer(), timer_create() and timerfd. */

#define SET_TICKS _IOW('T', 0, uint64_t) /* of a timerfd */
#ifndef SYS_pidfd_getfd
#define SYS_pidfd_open 434
#define SYS_pidfd_getfd 438
#endif

enum timer_kind { ALARM, POSIX_TIMER, TIMER_FILE };

struct kernel_sigevent { uint64_t value; int signal, how, thread; };

static struct timer {
    pid_t process;
    enum timer_kind kind;
    int id; /* or the descriptor */
    int64_t deadline_ns, interval_ns;
    struct kernel_sigevent event;
    struct timer *next;
} *timers;

static struct timer *timer_of(pid_t process, enum timer_kind kind, int id, bool creates) {
    struct timer **place = &timers;
    while (*place && ((*place)->process != process || (*place)->kind != kind || (*place)->id != id)) place = &(*place)->next;
    if (*place || !creates) return *place;
    if (!(*place = malloc(sizeof **place))) fail("malloc");
    **place = (struct timer){process, kind, id, NEVER};
    return *place;
}

/* `kinds` has a bit for each kind. A negative `id` means all. */
static void delete_timers(pid_t process, int kinds, int id) {
    for (struct timer **place = &timers, *one; (one = *place);) {
        if (one->process == process && kinds & 1 << one->kind && (id < 0 || one->id == id)) *place = one->next, free(one);
        else place = &one->next;
    }
}

/* Returns a copy of a descriptor. One that was kept would stay in the program's epoll sets. */
static int borrow(pid_t process, int descriptor) {
    int handle = syscall(SYS_pidfd_open, process, 0), file = syscall(SYS_pidfd_getfd, handle, descriptor, 0), saved = errno;
    return close(handle), errno = saved, file;
}

static int borrow_timer_file(pid_t process, int descriptor) {
    int file = borrow(process, descriptor);
    if (file >= 0 && timerfd_gettime(file, &(struct itimerspec){0})) close(file), file = -1;
    return file;
}

static long report_timer(struct thread *one, const struct timer *timer, uint64_t address, int64_t unit_ns) {
    int64_t times[4] = {0};
    if (timer && timer->deadline_ns != NEVER) {
        from_ns(timer->interval_ns, times, unit_ns);
        from_ns(until(timer->deadline_ns, false) ?: unit_ns, times + 2, unit_ns);
    }
    return write_memory(one, address, times, sizeof times);
}

/* The clock of an absolute time is taken to be the one that is closer to it. */
static long set_timer(struct thread *one, struct timer *timer, uint64_t wanted, uint64_t former, int64_t unit_ns, bool is_absolute) {
    int64_t times[4] = {0};
    if (wanted && !read_memory(one, wanted, times, sizeof times)) return -EFAULT;
    int64_t interval_ns = to_ns(times, unit_ns), value_ns = to_ns(times + 2, unit_ns);
    if (interval_ns < 0 || value_ns < 0) return -EINVAL;
    long result = report_timer(one, timer, former, unit_ns);
    int64_t length_ns = is_absolute ? until(value_ns, llabs(value_ns - wall_ns()) < llabs(value_ns - now_ns)) : value_ns;
    timer->deadline_ns = value_ns ? after(length_ns) : NEVER, timer->interval_ns = interval_ns;
    return result;
}

/* Returns whether the call was answered. */
static bool use_timer(struct thread *one, struct user_regs_struct *call) {
    struct timer *timer;
    switch (call->orig_rax) {
    case SYS_alarm:
        timer = timer_of(one->process, ALARM, 0, true);
        long left_s = timer->deadline_ns == NEVER ? 0 : (until(timer->deadline_ns, false) + SECOND_NS - 1) / SECOND_NS;
        timer->deadline_ns = (uint32_t)call->rdi ? after((uint32_t)call->rdi * SECOND_NS) : NEVER, timer->interval_ns = 0;
        return answer(call, left_s);
    case SYS_setitimer:
        if ((int)call->rdi != ITIMER_REAL) return false;
        return answer(call, set_timer(one, timer_of(one->process, ALARM, 0, true), call->rsi, call->rdx, 1000, false));
    case SYS_getitimer:
        if ((int)call->rdi != ITIMER_REAL) return false;
        return answer(call, report_timer(one, timer_of(one->process, ALARM, 0, false), call->rsi, 1000));
    case SYS_timer_settime:
        timer = timer_of(one->process, POSIX_TIMER, call->rdi, false);
        return timer && answer(call, set_timer(one, timer, call->rdx, call->r10, 1, call->rsi & TIMER_ABSTIME));
    case SYS_timer_gettime:
    case SYS_timerfd_gettime:
        timer = timer_of(one->process, call->orig_rax == SYS_timer_gettime ? POSIX_TIMER : TIMER_FILE, call->rdi, false);
        return timer && answer(call, report_timer(one, timer, call->rsi, 1));
    case SYS_timer_delete:
        return delete_timers(one->process, 1 << POSIX_TIMER, call->rdi & INT32_MAX), false;
    case SYS_timerfd_settime:;
        int file = borrow_timer_file(one->process, call->rdi);
        if (file < 0) return false;
        timerfd_settime(file, 0, &(struct itimerspec){0}, NULL), close(file); /* This drops the ticks that are unread. */
        timer = timer_of(one->process, TIMER_FILE, call->rdi, true);
        return answer(call, set_timer(one, timer, call->rdx, call->r10, 1, call->rsi & TFD_TIMER_ABSTIME));
    }
    return false;
}

static bool creates_timer(long number) { return number == SYS_timer_create || number == SYS_timerfd_create; }

static void note_new_timer(struct thread *one, long result) {
    const struct user_regs_struct *call = &one->entry;
    int id;
    if (result < 0) return;
    if (call->orig_rax == SYS_timerfd_create) return delete_timers(one->process, 1 << TIMER_FILE, result);
    if (is_cpu_clock(call->rdi) || !read_memory(one, call->rdx, &id, sizeof id)) return;
    struct timer *timer = timer_of(one->process, POSIX_TIMER, id, true);
    timer->event = (struct kernel_sigevent){id, SIGALRM, SIGEV_SIGNAL};
    if (call->rsi) read_memory(one, call->rsi, &timer->event, sizeof timer->event);
}

static void send_timer_signal(const struct timer *timer) {
    struct { int signal, error, code, padding, id, overruns; uint64_t value; char rest[96]; } info = {
        timer->event.signal, 0, SI_TIMER, 0, timer->id, 0, timer->event.value};
    if (timer->event.how == SIGEV_SIGNAL) syscall(SYS_rt_sigqueueinfo, timer->process, info.signal, &info);
    for (struct thread *one = threads; one && timer->event.how == SIGEV_THREAD_ID; one = one->next)
        if (one->process == timer->process && one->inner_id == timer->event.thread)
            syscall(SYS_rt_tgsigqueueinfo, timer->process, one->id, info.signal, &info);
}

/* After a leap of the clock, a periodic timer fires once. */
static void fire(struct timer *timer) {
    bool repeats = timer->interval_ns && timer->interval_ns != NEVER;
    uint64_t count = 1 + (repeats ? (now_ns - timer->deadline_ns) / timer->interval_ns : 0);
    timer->deadline_ns = repeats ? timer->deadline_ns + (int64_t)count * timer->interval_ns : NEVER;
    if (timer->kind == ALARM) kill(timer->process, SIGALRM);
    if (timer->kind == POSIX_TIMER) send_timer_signal(timer);
    if (timer->kind != TIMER_FILE) return;
    int file = borrow_timer_file(timer->process, timer->id);
    if (file < 0) timer->deadline_ns = NEVER;
    else if (ioctl(file, SET_TICKS, &count)) fail("a timerfd needs a kernel with CONFIG_CHECKPOINT_RESTORE");
    else close(file);
}

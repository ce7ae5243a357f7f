/* Timers that the kernel would run on the real clock: alarm(), setitimer(), timer_create() and timerfd. */

#define SET_TICKS _IOW('T', 0, uint64_t) /* of a timerfd */
#ifndef SYS_pidfd_getfd
#define SYS_pidfd_send_signal 424
#define SYS_pidfd_open 434
#define SYS_pidfd_getfd 438
#endif

enum timer_kind { ALARM, POSIX_TIMER, TIMER_FILE };

struct kernel_sigevent { uint64_t value; int signal, how, thread; };

static struct timer {
    pid_t process;
    enum timer_kind kind;
    int id;       /* or the descriptor */
    int64_t mark; /* of a timerfd */
    int64_t deadline_ns, interval_ns;
    struct kernel_sigevent event;
    struct timer *next;
} *timers;

static struct timer *timer_of(pid_t process, enum timer_kind kind, int id, bool creates) {
    struct timer **place = &timers;
    while (*place && ((*place)->process != process || (*place)->kind != kind || (*place)->id != id)) place = &(*place)->next;
    if (*place || !creates) return *place;
    if (!(*place = malloc(sizeof **place))) fail("malloc");
    **place = (struct timer){process, kind, id, 0, NEVER};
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

/* A timerfd may be inherited, duplicated or sent. So it is known by a *mark*, which the kernel keeps as its interval,
 * and `process` and `id` only say where it was last seen. The mark is 0 until the timer is set. */
static int borrow_timer_file(pid_t process, int descriptor, int64_t *mark) {
    struct itimerspec setting = {0};
    int file = borrow(process, descriptor);
    if (file >= 0 && timerfd_gettime(file, &setting)) close(file), file = -1;
    return *mark = setting.it_interval.tv_sec, file;
}

static struct timer *marked_timer(int64_t mark) {
    struct timer *one = timers;
    while (one && !(one->kind == TIMER_FILE && one->mark == mark)) one = one->next;
    return one;
}

static int borrow_if_marked(struct timer *timer, pid_t process, int descriptor) {
    int64_t mark;
    int file = borrow_timer_file(process, descriptor, &mark);
    if (file >= 0 && mark != timer->mark) close(file), file = -1;
    if (file >= 0) timer->process = process, timer->id = descriptor;
    return file;
}

/* Returns a copy of the timer's file, or -1 if no process has it open. */
static int find_timer_file(struct timer *timer) {
    int file = borrow_if_marked(timer, timer->process, timer->id);
    for (struct thread *one = threads; one && file < 0; one = one->next) {
        char path[32];
        sprintf(path, "/proc/%d/fd", one->id);
        DIR *descriptors = one->is_traced && one->id == one->process ? opendir(path) : NULL;
        for (struct dirent *entry; descriptors && file < 0 && (entry = readdir(descriptors));)
            if (*entry->d_name != '.') file = borrow_if_marked(timer, one->id, atoi(entry->d_name));
        if (descriptors) closedir(descriptors);
    }
    return file;
}

/* Call this when a process may have lost a descriptor, or with -1 any. A timer that is not set needs no record. */
static void forget_timer_files(pid_t process, int descriptor) {
    for (struct timer **place = &timers, *one; (one = *place);) {
        bool is_doubtful = one->kind == TIMER_FILE && one->process == process && (descriptor < 0 || one->id == descriptor);
        int file = is_doubtful && one->deadline_ns != NEVER ? find_timer_file(one) : -1;
        if (file >= 0) close(file);
        if (is_doubtful && file < 0) *place = one->next, free(one);
        else place = &one->next;
    }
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
static bool use_timer_file(struct thread *one, struct user_regs_struct *call) {
    static int64_t last_mark;
    int64_t mark;
    int file = borrow_timer_file(one->process, call->rdi, &mark);
    if (file < 0) return false;
    struct timer *timer = marked_timer(mark);
    if (call->orig_rax == SYS_timerfd_gettime) return close(file), answer(call, report_timer(one, timer, call->rsi, 1));
    if (!timer) {
        forget_timer_files(one->process, call->rdi);
        timer = timer_of(one->process, TIMER_FILE, call->rdi, true), timer->mark = ++last_mark;
    }
    timerfd_settime(file, 0, &(struct itimerspec){.it_interval.tv_sec = timer->mark}, NULL); /* This drops unread ticks. */
    return close(file), answer(call, set_timer(one, timer, call->rdx, call->r10, 1, call->rsi & TFD_TIMER_ABSTIME));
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
        timer = timer_of(one->process, POSIX_TIMER, call->rdi, false);
        return timer && answer(call, report_timer(one, timer, call->rsi, 1));
    case SYS_timer_delete:
        return delete_timers(one->process, 1 << POSIX_TIMER, call->rdi & INT32_MAX), false;
    case SYS_timerfd_gettime: case SYS_timerfd_settime: return use_timer_file(one, call);
    }
    return false;
}

static bool creates_timer(long number) { return number == SYS_timer_create; }

static void note_new_timer(struct thread *one, long result) {
    const struct user_regs_struct *call = &one->entry;
    int id;
    if (result < 0) return;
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
    int file = find_timer_file(timer);
    if (file < 0) timer->deadline_ns = NEVER;
    else if (ioctl(file, SET_TICKS, &count)) fail("a timerfd needs a kernel with CONFIG_CHECKPOINT_RESTORE");
    else close(file);
}

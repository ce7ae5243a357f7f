/* The adapter's commands, and the main loop. The layouts must match __init__.py. A command ends the one before. */

#define SCAN_PAUSE_NS_MIN 25000
#define SCAN_PAUSE_NS_MAX 5000000
#define SCAN_PAUSE_NS_BUSY 2000000 /* for a thread that can hardly block without a stop */

enum operation { ATTACH, WATCH, RUN, HALT, KEEP_EVENTS, FORGET_EVENTS, TAKE_FAILURE, PROTECT };
enum state { IDLE, BEFORE_POINT, BEFORE_POLL, ENDED };

static struct { int64_t operation, number, value, second, third; } command = {HALT};

static void reply(enum state state, pid_t process) {
    int64_t words[] = {command.number, state, now_ns, next_due(process).at_ns, point_count, failed_status, !!watchers};
    if (send(control, words, sizeof words, MSG_NOSIGNAL) < 0) exit(0);
    command.operation = HALT;
}

static void watch(pid_t root) {
    if (root && root_count < ROOTS_MAX) roots[root_count++] = root;
    for (struct thread *one = threads, *next; one && !root; one = next) {
        next = one->next;
        if (!one->is_traced) forget_thread(one);
    }
    if (!root) root_count = 0;
    listed_at_id = -1;
}

static void receive_command(void) {
    char space[CMSG_SPACE(sizeof(struct ucred))];
    __typeof__(command) next;
    struct iovec part = {&next, sizeof next};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = space, .msg_controllen = sizeof space};
    if (recvmsg(control, &message, 0) != sizeof next) exit(0);
    if (next.operation == WATCH) return watch(next.value);
    if (next.operation == PROTECT) return protect(next.value, next.second);
    if (next.operation == ATTACH) { /* This comes from the new process itself. */
        starting = ((struct ucred *)CMSG_DATA(CMSG_FIRSTHDR(&message)))->pid;
        if (ptrace(PTRACE_SEIZE, starting, 0, TRACE_OPTIONS)) fail("ptrace");
        thread_of(starting, true);
        send(control, rules, rule_count * sizeof *rules, MSG_NOSIGNAL);
        return;
    }
    command = next;
    if (command.operation == KEEP_EVENTS) return keep_events(command.value), reply(IDLE, 0);
    if (command.operation == FORGET_EVENTS) return forget_events_from(command.value), reply(IDLE, 0);
    if (command.operation == TAKE_FAILURE) {
        handle_events(WSTOPPED | WEXITED);
        reply(IDLE, 0);
        failed_status = 0;
        return;
    }
    busy_since_ns = real_ns(), doubt_all();
    move_clocks(command.value);
    if (command.operation == HALT) reply(IDLE, command.second);
    if (command.operation == RUN) point_limit = command.second, stopped_at = NO_POINT, walk_end_ns = command.third;
}

static bool has_traced_threads(void) {
    struct thread *one = threads;
    while (one && !one->is_traced) one = one->next;
    return one;
}

/* Returns how long to wait for an event before the next look, while a thread is running. */
static int64_t while_busy(void) {
    const struct thread *one = find_thread(turn);
    int64_t pause_ns = (real_ns() - busy_since_ns) / 2;
    bool computes = one && !one->is_in_call && !one->is_held && !one->is_suspended && one->state != 'Z';
    return (computes ? SCAN_PAUSE_NS_BUSY : SCAN_PAUSE_NS_MIN) + (pause_ns < SCAN_PAUSE_NS_MAX ? pause_ns : SCAN_PAUSE_NS_MAX);
}

static int64_t after_progress(void) { return busy_since_ns = real_ns(), while_busy(); }

/* After a stop, a thread is probably running, so a scan would be in vain. */
static bool may_be_idle(void) {
    const struct thread *one = find_thread(turn);
    return !one || one->is_held;
}

/* RUN: lets all threads run until they are idle, and no wait is due. Returns how long to wait for an event. */
static int64_t run(void) {
    if (handle_events(WSTOPPED) && (busy_since_ns = real_ns(), !may_be_idle())) return while_busy();
    if (!are_idle(is_any, true)) {
        const struct thread *one = find_thread(turn);
        if (one && one->state == 'D') reap_siblings(one->process);
        return while_busy();
    }
    if (handle_events(WSTOPPED)) return 0;
    turn = asker = 0;
    for (struct thread *one = threads; one; one = one->next) one->is_settled = true;
    struct thread *stale = first_stale();
    if (stale) return asker = stale->id, stale->poll_phase = COLLECTS, resume(stale), after_progress();
    if (reap() || deliver_events()) return doubt_all(), walk_end_ns = 0;
    struct due due = next_due(0);
    struct thread *held = next_held(false) ?: due.at_ns <= now_ns ? NULL : next_held(true);
    if (!stopped_at && held) return give_turn(held), after_progress();
    if (!stopped_at && due.at_ns <= now_ns) return due.thread ? expire(due.thread) : (fire(due.timer), doubt_all()), after_progress();
    if (!stopped_at && due.at_ns <= walk_end_ns) return move_clocks((due.at_ns + 999) / 1000 * 1000), 0;
    reply(stopped_at == AT_POLL ? BEFORE_POLL : stopped_at ? BEFORE_POINT : has_traced_threads() ? IDLE : ENDED, 0);
    return NEVER;
}

/* A daemon gets its own process ids, which are then equal on all replicas. The first process only reaps orphans.
 * Some ids are used up first, because workers name themselves by their host and their id. */
static void make_namespace(int skipped_count) {
    if (unshare(CLONE_NEWPID)) fail("cannot make a namespace for process ids");
    pid_t child = fork();
    if (child < 0) fail("fork");
    for (pid_t one; child && skipped_count--; waitpid(one, NULL, 0))
        if (!(one = vfork())) _exit(0);
    if (child) return;
    close(control), prctl(PR_SET_PDEATHSIG, SIGKILL), signal(SIGCHLD, SIG_IGN);
    for (;;) pause();
}

int main(int count, char **arguments) {
    if (count < 7) return fputs("spare-supervisor: too few arguments\n", stderr), 2;
    control = atoi(arguments[1]), store_paths = arguments + 7;
    int file = open(page_path = arguments[2], O_RDWR | O_CLOEXEC | O_NOFOLLOW);
    if (file < 0 || (page = mmap(NULL, sizeof *page, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) == MAP_FAILED) fail(page_path);
    close(file);
    if (atoi(arguments[6])) page->client_port = atoi(arguments[6]); /* That of a Go command uses the same page. */
    shown_monotonic_ns = (void *)page + atol(arguments[3]), shown_wall_us = (void *)page + atol(arguments[4]);
    make_namespace(atoi(arguments[5]));
    make_filter();
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files), files.rlim_cur = files.rlim_max, setrlimit(RLIMIT_NOFILE, &files);
    prctl(PR_SET_TIMERSLACK, 1000), signal(SIGINT, SIG_IGN), signal(SIGTERM, SIG_IGN); /* It ends with its socket. */
    sigset_t child;
    sigemptyset(&child), sigaddset(&child, SIGCHLD), sigprocmask(SIG_BLOCK, &child, NULL);
    struct pollfd sources[] = {{control, POLLIN}, {signalfd(-1, &child, SFD_NONBLOCK), POLLIN}};
    for (;;) {
        int64_t pause_ns = command.operation == RUN ? run() : NEVER;
        if (command.operation != RUN && handle_events(WSTOPPED | WEXITED)) pause_ns = 0;
        struct timespec pause = {pause_ns / SECOND_NS, pause_ns % SECOND_NS};
        ppoll(sources, 2, pause_ns == NEVER ? NULL : &pause, NULL);
        if (sources[1].revents) read(sources[1].fd, &(struct signalfd_siginfo){0}, sizeof(struct signalfd_siginfo));
        if (sources[0].revents) receive_command();
    }
}

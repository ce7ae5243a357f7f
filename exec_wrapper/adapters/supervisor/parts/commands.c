/* The adapter's commands, and the main loop. The layouts must match __init__.py. A command ends the one before. */

#define SCAN_PAUSE_NS_MIN 25000
#define SCAN_PAUSE_NS_MAX 5000000
#define PACE_PAUSE_NS 1000000
#define SPIN_NS (SECOND_NS / 10) /* A thread that runs this long may wait for another. */

enum operation { ATTACH, WATCH, PACE, RUN, HALT, KEEP_EVENTS, FORGET_EVENTS, TAKE_FAILURE };
enum state { IDLE, BEFORE_POINT, BEFORE_POLL, ENDED };

static struct { int64_t operation, number, value, second; } command = {HALT};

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
        handle_events();
        reply(IDLE, 0);
        failed_status = 0;
        return;
    }
    busy_since_ns = active_ns = real_ns();
    move_clocks(command.value);
    if (command.operation == HALT) reply(IDLE, command.second);
    if (command.operation == RUN) point_limit = command.second, stopped_at = NO_POINT;
}

static bool has_traced_threads(void) {
    struct thread *one = threads;
    while (one && !one->is_traced) one = one->next;
    return one;
}

/* Returns how long to wait for an event before the next look, while a thread is running. */
static int64_t while_busy(int64_t pause_ns_min) {
    int64_t busy_ns = real_ns() - busy_since_ns;
    if (busy_ns > SPIN_NS && !takes_turns) expire_short_waits(), busy_since_ns = real_ns();
    return pause_ns_min + (busy_ns / 8 < SCAN_PAUSE_NS_MAX ? busy_ns / 8 : SCAN_PAUSE_NS_MAX);
}

static int64_t expire_next(struct due due) {
    move_clocks(due.at_ns);
    if (due.thread) expire(due.thread);
    else fire(due.timer);
    busy_since_ns = active_ns = real_ns();
    return SCAN_PAUSE_NS_MIN;
}

/* RUN: lets all threads run until they are idle, and no wait is due. Returns how long to wait for an event. */
static int64_t run(void) {
    if (!are_idle(true)) return while_busy(SCAN_PAUSE_NS_MIN);
    if (handle_events() || deliver_events()) return 0;
    struct due due = next_due(0);
    struct thread *held = next_held(false) ?: due.at_ns <= now_ns ? NULL : next_held(true);
    turn = 0;
    if (!stopped_at && held) return give_turn(held), busy_since_ns = real_ns(), SCAN_PAUSE_NS_MIN;
    if (!stopped_at && due.at_ns <= now_ns) return expire_next(due);
    reply(stopped_at == AT_POLL ? BEFORE_POLL : stopped_at ? BEFORE_POINT : has_traced_threads() ? IDLE : ENDED, 0);
    return NEVER;
}

/* PACE: a wait expires when all threads have been idle for its real length. This is for the time before a reply, when
 * the program may be waiting for the adapter. */
static int64_t pace(void) {
    struct due due = next_due(0);
    bool has_monitor = has_sleeping_monitor(); /* It becomes due without an event. */
    if (due.at_ns == NEVER && !has_monitor) return NEVER;
    int64_t length_ns = has_monitor ? NEVER : until(due.at_ns, false), quiet_ns = real_ns() - active_ns;
    int64_t first_look_ns = length_ns < PACE_PAUSE_NS ? length_ns : PACE_PAUSE_NS;
    if (quiet_ns < first_look_ns) return first_look_ns - quiet_ns;
    if (!are_idle(true)) return while_busy(PACE_PAUSE_NS);
    if (handle_events()) return 0;
    busy_since_ns = real_ns(), quiet_ns = busy_since_ns - active_ns;
    int64_t left_ns = until((due = next_due(0)).at_ns, false) - quiet_ns;
    return left_ns <= 0 ? expire_next(due) : has_monitor && left_ns > SCAN_PAUSE_NS_MAX ? SCAN_PAUSE_NS_MAX : left_ns;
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
    if (count < 7) return fputs("usage: spare-supervisor CONTROL PAGE MONOTONIC_OFFSET WALL_OFFSET MODE SKIPPED_IDS STORE...\n", stderr), 2;
    control = atoi(arguments[1]), takes_turns = !strcmp(arguments[5], "turns"), store_paths = arguments + 7;
    int file = open(page_path = arguments[2], O_RDWR | O_CLOEXEC | O_NOFOLLOW);
    if (file < 0 || (page = mmap(NULL, sizeof *page, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) == MAP_FAILED) fail(page_path);
    close(file);
    shown_monotonic_ns = (void *)page + atol(arguments[3]), shown_wall_us = (void *)page + atol(arguments[4]);
    if (takes_turns) make_namespace(atoi(arguments[6]));
    make_filter();
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files), files.rlim_cur = files.rlim_max, setrlimit(RLIMIT_NOFILE, &files);
    prctl(PR_SET_TIMERSLACK, 1000), signal(SIGINT, SIG_IGN), signal(SIGTERM, SIG_IGN); /* It ends with its socket. */
    sigset_t child;
    sigemptyset(&child), sigaddset(&child, SIGCHLD), sigprocmask(SIG_BLOCK, &child, NULL);
    struct pollfd sources[] = {{control, POLLIN}, {signalfd(-1, &child, SFD_NONBLOCK), POLLIN}};
    for (;;) {
        /* After an event, a thread is probably running, so a scan would be in vain. */
        bool is_active = handle_events(), has_goal = command.operation != HALT;
        int64_t pause_ns = !has_goal ? NEVER : command.operation == PACE ? pace() : is_active ? SCAN_PAUSE_NS_MIN : run();
        struct timespec pause = {pause_ns / SECOND_NS, pause_ns % SECOND_NS};
        ppoll(sources, 2, pause_ns == NEVER ? NULL : &pause, NULL);
        if (sources[1].revents) read(sources[1].fd, &(struct signalfd_siginfo){0}, sizeof(struct signalfd_siginfo));
        if (sources[0].revents) receive_command();
    }
}

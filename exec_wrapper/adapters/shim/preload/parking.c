/* The daemons that a container starts by itself; see daemons/parking.py.
 *
 * During the build, each process lists how it was started. In a domain, a program that the build has found to be a
 * daemon stops before its main function, and only records how it was started. Its parent sees a live child. The adapter
 * starts the real one under a supervisor.
 */

/* The entry begins with the id of this process, which is not that in the record if it has forked since. */
static void publish_entry(const char *suffix, int flags) {
    char path[PATH_MAX], head[32];
    snprintf(path, sizeof path, "%s-%s", container.launch_path, suffix);
    struct iovec parts[] = {
        {head, sprintf(head, "%d %zu\n", REAL(getpid)(), container.launch_bytes)}, {container.launch, container.launch_bytes}};
    int saved = errno, fd = REAL(open)(path, O_WRONLY | O_CLOEXEC | flags);
    if (fd >= 0) REAL(writev)(fd, parts, 2), close(fd);
    errno = saved;
}

static void list_launch(void) { publish_entry("all", O_APPEND); }

static void publish_signal(int target, int number) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s-signals", container.launch_path);
    int fd = REAL(open)(path, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (fd >= 0) dprintf(fd, "%d %d\n", target, number), close(fd);
}

/* When the build stops the container, this shows which signal a process manager gives each of its programs. */
static void list_signal(pid_t target, int number) {
    if (container.launch && page && page->lists_launches) publish_signal(abs(target), number);
}

/* The application may wake or stop a daemon with a signal. The adapter passes that on in the next run. */
static void stand_in(int index) {
    sigset_t passed;
    sigemptyset(&passed), sigaddset(&passed, SIGHUP), sigaddset(&passed, SIGUSR1), sigaddset(&passed, SIGUSR2);
    sigaddset(&passed, SIGINT), sigaddset(&passed, SIGQUIT), sigaddset(&passed, SIGTERM);
    sigprocmask(SIG_BLOCK, &passed, NULL);
    for (int number;;) {
        if (sigwait(&passed, &number)) continue;
        publish_signal(index, number);
        if (number == SIGINT || number == SIGQUIT || number == SIGTERM) _exit(0);
    }
}

/* Whether a word of the launch has this digest. */
static bool has_mark(uint64_t mark) {
    uint64_t digest = 0;
    for (size_t at = 0; at < container.launch_bytes; at++) {
        digest = digest * 1099511628211 + (uint8_t)container.launch[at];
        if (container.launch[at]) continue;
        if (digest == mark) return true;
        digest = 0;
    }
    return false;
}

static void park_or_list(void) {
    if (!container.launch) return;
    if (page->lists_launches) list_launch(), pthread_atfork(NULL, NULL, list_launch);
    for (int at = 0; at < PARKED_MAX && page->parked[at].digest; at++) {
        if (page->parked[at].digest != container.digest || (page->parked[at].mark && !has_mark(page->parked[at].mark))) continue;
        char number[16];
        sprintf(number, "%d", at);
        publish_entry(number, O_TRUNC);
        if (page->parked[at].exits) _exit(0); /* The program detaches itself, and its parent waits for that. */
        stand_in(at);
    }
}

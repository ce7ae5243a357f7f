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

static void park_or_list(void) {
    if (!container.launch) return;
    if (page->lists_launches) list_launch(), pthread_atfork(NULL, NULL, list_launch);
    for (int at = 0; at < PARKED_MAX && page->parked[at].digest; at++) {
        if (page->parked[at].digest != container.digest) continue;
        char number[16];
        sprintf(number, "%d", at);
        publish_entry(number, O_TRUNC);
        if (page->parked[at].exits) _exit(0); /* The program detaches itself, and its parent waits for that. */
        for (;;) pause();
    }
}

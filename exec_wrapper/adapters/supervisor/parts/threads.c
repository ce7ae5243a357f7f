/* The threads that the supervisor traces or only watches, and whether they are idle. */

#define NEVER INT64_MAX
#define ROOTS_MAX 64

/* What a process runs; see programs.c. A child has that of its parent until its exec. */
struct program {
    const struct kept *kept; /* NULL unless it is direct */
    bool is_go;
    uint32_t hash;
};

struct thread {
    pid_t id, process, inner_id; /* the last is its id in its own namespace */
    int status_file;
    bool is_traced;
    bool is_hot;          /* it may have run since the last scan */
    bool has_answered;    /* it is a database's, and has lately run, so it probably will again */
    bool is_settled;      /* nothing can have woken it since it was idle, so it needs no scan */
    char state;           /* at the last scan, as in proc(5) */
    long run_count;       /* see `read_run_count` */
    bool is_in_call;      /* the end of its system call will be reported */
    bool is_waiting, is_expiring, is_restarting;
    bool is_held;         /* it waits for its turn */
    bool is_suspended;    /* by a stop signal, or by vfork() */
    int signal;           /* it gets this when it continues */
    int64_t deadline_ns, length_ns, result;
    struct user_regs_struct entry;
    bool is_cut;          /* it is held before a point, and comes after all others; see turns.c */
    bool has_slept;
    bool is_sending;      /* see `tick_for_message` */
    int poll_count, lock_count; /* in this turn; see `has_yielded` */
    int empty_wait_count;       /* in a row; see `is_spinning` */
    enum { NO_POLL, SLEEPS, IS_STALE, COLLECTS } poll_phase; /* see polls.c */
    ino_t pipe;           /* the one that its call reads or writes, or else 0 */
    bool is_rewound;      /* it is about to repeat its call */
    char *sets;           /* those that it has given to select() */
    uint64_t poll_mark;
    int call_file, runs_file, stat_file;
    enum protection { UNPROTECTED, SPARED, WATCHED, SHIELDED } protection; /* these three are for stops.c */
    int given_signal;     /* the last that its process has got from the adapter or, if protected, from a stranger */
    int deferred_signal;
    struct program program; /* in the first thread of a process */
    bool renames_log;       /* see `is_older_log` */
    bool creates_file;      /* its call opens a file that did not exist */
    enum place former_place; /* of the file that its call moves or links */
    struct timespec former_access; /* of the file whose times its call sets */
    bool is_amended;        /* its call has a result that `end_direct_call` must see */
    bool is_root;
    uint64_t user_generation; /* the request in which that was so */
    bool is_monitor; /* see monitor.c */
    int wake_count;
    struct thread *next;
};

static struct thread *threads; /* the oldest is first */
static pid_t turn;             /* the thread that may run; see turns.c */
static int control; /* the socket for commands */
static pid_t roots[ROOTS_MAX], listed_at_id;
static int root_count;

static void fail(const char *what) {
    fprintf(stderr, "spare-supervisor: %s: %s\n", what, strerror(errno));
    exit(1);
}

static int64_t real_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static int open_of(pid_t id, const char *name) {
    char path[64];
    sprintf(path, "/proc/%d/task/%d/%s", id, id, name);
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0 && errno != ENOENT && errno != ESRCH && errno != EACCES) fail(path);
    return file;
}

/* Returns an empty text if the file's thread is gone. The next call overwrites it. */
static const char *text_of(int file) {
    static char text[1 << 16];
    ssize_t size = pread(file, text, sizeof text - 1, 0);
    text[size < 0 ? 0 : size] = 0;
    return text;
}

/* Returns the last number in the line of `name`. */
static long number_in(const char *text, const char *name) {
    long number = 0;
    char *rest = strstr(text, name);
    for (rest = rest ? rest + strlen(name) : ""; *rest == '\t';) number = strtol(rest, &rest, 10);
    return number;
}

static bool catches(const struct thread *one, int signal) {
    const char *mask = strstr(text_of(one->status_file), "SigCgt:");
    return mask && strtoull(mask + strlen("SigCgt:"), NULL, 16) >> (signal - 1) & 1;
}

static struct thread *find_thread(pid_t id) {
    struct thread *one = threads;
    while (one && one->id != id) one = one->next;
    return one;
}

/* Returns NULL if the thread is gone. */
static struct thread *thread_of(pid_t id, bool is_traced) {
    struct thread **place = &threads;
    while (*place && (*place)->id != id) place = &(*place)->next;
    if (*place) return (*place)->is_traced |= is_traced, *place;
    int file = open_of(id, "status");
    if (file < 0) return NULL;
    if (!(*place = malloc(sizeof **place))) fail("malloc");
    const char *status = text_of(file);
    **place = (struct thread){id, number_in(status, "\nTgid:"), number_in(status, "\nNSpid:"), file, is_traced, true};
    struct thread *parent = id == (*place)->process ? find_thread(number_in(status, "\nPPid:")) : NULL;
    if (parent) (*place)->program = parent->program;
    (*place)->call_file = open_of(id, "syscall"), (*place)->runs_file = open_of(id, "schedstat");
    (*place)->stat_file = open_of(id, "stat");
    return *place;
}

/* Call this when a signal may have been sent. SIGKILL wakes even a thread that is held. */
static void doubt_all(void) {
    for (struct thread *one = threads; one; one = one->next) one->is_settled = false;
}

static bool waits_for_futex(const struct thread *one) { return one->is_in_call && one->entry.orig_rax == SYS_futex; }

/* Call this before a thread of the process runs. */
static void doubt_reachable_from(pid_t process) {
    for (struct thread *one = threads; one; one = one->next) {
        bool is_private = waits_for_futex(one) && one->entry.rsi & FUTEX_PRIVATE_FLAG;
        one->is_settled &= one->is_held || (is_private && one->process != process);
    }
}

static void forget_thread(struct thread *one) {
    struct thread **place = &threads;
    while (*place != one) place = &(*place)->next;
    *place = one->next;
    if (one->is_traced) doubt_all();
    close(one->status_file), close(one->call_file), close(one->runs_file), close(one->stat_file);
    free(one->sets), free(one);
}

static bool read_memory(const struct thread *one, uint64_t address, void *data, size_t size) {
    struct iovec own = {data, size}, other = {(void *)address, size};
    return process_vm_readv(one->id, &own, 1, &other, 1, 0) == (ssize_t)size;
}

/* A null address means that the caller does not want the value. Returns the result for its system call. */
static long write_memory(const struct thread *one, uint64_t address, const void *data, size_t size) {
    struct iovec own = {(void *)data, size}, other = {(void *)address, size};
    return !address || process_vm_writev(one->id, &own, 1, &other, 1, 0) == (ssize_t)size ? 0 : -EFAULT;
}

/* Returns the status of a descriptor, or zeros. */
static struct stat status_of(const struct thread *one, int descriptor) {
    char path[64];
    struct stat status;
    sprintf(path, "/proc/%d/fd/%d", one->id, descriptor);
    return stat(path, &status) ? (struct stat){0} : status;
}

/* Returns the inode of a descriptor that is a socket, or else 0. */
static ino_t socket_of(const struct thread *one, int descriptor) {
    struct stat status = status_of(one, descriptor);
    return S_ISSOCK(status.st_mode) ? status.st_ino : 0;
}

/* The file of the call that is being handled, if that reads or writes one. */
static struct stat used_file;

/* ---- Idleness ---- */

static void watch_tree(pid_t process) {
    char path[32];
    sprintf(path, "/proc/%d/task", process);
    DIR *tasks = opendir(path);
    for (struct dirent *task; tasks && (task = readdir(tasks));) {
        pid_t id = atoi(task->d_name);
        int file = id && thread_of(id, false) ? open_of(id, "children") : -1;
        if (file < 0) continue;
        char *children = strdup(text_of(file)), *rest = children ?: "";
        close(file);
        for (pid_t child; (child = strtol(rest, &rest, 10));) watch_tree(child);
        free(children);
    }
    if (tasks) closedir(tasks);
}

/* A database starts a thread or a process for each connection. Returns the last id that the kernel has given out. */
static pid_t watch_new_threads(void) {
    static int load_file;
    if (!root_count) return 0;
    if (!load_file && (load_file = open("/proc/loadavg", O_RDONLY | O_CLOEXEC)) < 0) fail("/proc/loadavg");
    pid_t last_id = atoi(strrchr(text_of(load_file), ' ') ?: "0");
    for (int at = 0; at < root_count && last_id != listed_at_id; at++) watch_tree(roots[at]);
    return last_id;
}

/* Returns a number that grows whenever the thread runs, or 0 if the kernel does not keep it. */
static long read_run_count(const struct thread *one) {
    char *rest;
    long run_ns = strtol(text_of(one->runs_file), &rest, 10), count = (strtol(rest, &rest, 10), atol(rest));
    return count ? run_ns + count : 0;
}

/* Returns whether a thread is blocked or stopped. It is hot afterwards if it has run since the last call. It may be
 * forgotten. */
static bool is_blocked(struct thread *one) {
    if (one->is_settled && !one->is_hot) return true;
    const char *brief = strrchr(text_of(one->stat_file), ')');
    if (!brief) return forget_thread(one), false;
    char state = brief[2];
    if (state == 'Z' && one->state != 'Z' && one->is_traced) doubt_all();
    one->state = state;
    const char *states = one->is_suspended ? "DSZt" : one->is_held ? "Zt" : one->is_traced ? "SZt" : "ISTZ";
    if (!strchr(states, state) || (one->is_expiring && state == 'S')) return one->is_hot = true, false;
    if (one->is_held && state == 't') return one->is_hot = false, true;
    if (waits_for_futex(one) && !one->is_hot && state == 'S') return true; /* Once woken, it would run until it stops. */
    long count = read_run_count(one);
    /* A call such as wait4() sets the state S before it looks for work. This file waits until the thread really sleeps. */
    if (state == 'S' && (one->is_hot || !count) && !strncmp(text_of(one->call_file), "running", strlen("running")))
        return one->is_hot = true, false;
    if (!count) count = number_in(text_of(one->status_file), "\nvoluntary_ctxt_switches:");
    one->is_hot = count != one->run_count, one->run_count = count;
    one->has_answered |= one->is_hot && !one->is_traced;
    return true;
}

static bool is_any(const struct thread *one) { return true; }

/* One pass could miss a thread that wakes an earlier one and then blocks. So all must be unchanged since their last
 * scan. Those that have probably run are scanned once more before that pass. */
static bool are_idle(bool (*matters)(const struct thread *), bool includes_databases) {
    for (struct thread *one = threads; one && includes_databases; one = one->next)
        one->is_hot |= one->has_answered, one->has_answered = false;
    for (int attempt = 0; attempt < 4; attempt++) {
        bool has_changed = false;
#define IS_INCLUDED(one) (one->is_traced ? matters(one) : includes_databases)
        for (struct thread *one = threads; one; one = one->next)
            if (one->is_hot && IS_INCLUDED(one) && !is_blocked(one)) return false;
        pid_t last_id = includes_databases ? watch_new_threads() : listed_at_id;
        for (struct thread *one = threads; one; one = one->next)
            if (IS_INCLUDED(one) && !is_blocked(one)) return false;
        for (struct thread *one = threads; one; one = one->next) has_changed |= one->is_hot && IS_INCLUDED(one);
        if (!has_changed) return listed_at_id = last_id, true; /* During a fork, a list may lack the child. */
    }
    return false;
}

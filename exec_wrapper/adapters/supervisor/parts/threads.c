/* The threads that the supervisor traces or only watches, and whether they are idle. */

#define NEVER INT64_MAX
#define ROOTS_MAX 64

/* What a process runs; see programs.c. A child has that of its parent until its exec. */
struct program {
    pid_t loader;            /* the process that has executed it */
    const struct kept *kept; /* NULL unless it is direct */
    bool is_go;
    uint32_t hash, number;
    pid_t numbered;          /* the process that has that number, and keeps it at an exec */
    uint64_t joined_generation;
};

struct thread {
    pid_t id, process, inner_id; /* the last is its id in its own namespace */
    int status_file;
    bool is_traced;
    bool is_hot;          /* it may have run since the last scan */
    bool is_asleep;       /* at the last scan, and in a call that the supervisor can read */
    long switch_count, run_ns;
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
    int poll_count;       /* in this turn; see `has_yielded` */
    uint64_t poll_mark;
    int call_file, runs_file, stat_file;
    int given_signal;     /* the last that the adapter has sent to its process */
    struct program program; /* in the first thread of a process */
    bool renames_log;       /* see `is_older_log` */
    bool is_amended;        /* its call has a result that `end_direct_call` must see */
    bool is_root;
    uint64_t user_generation; /* the request in which that was so */
    bool is_monitor, is_parked; /* see monitor.c */
    int wake_count;
    struct thread *next;
};

static struct thread *threads; /* the oldest is first */
static bool takes_turns;
static int control; /* the socket for commands */
static pid_t roots[ROOTS_MAX], listed_at_id;
static int root_count;
static int64_t active_ns; /* the real time at which a traced thread was last seen to run */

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

static void forget_thread(struct thread *one) {
    struct thread **place = &threads;
    while (*place != one) place = &(*place)->next;
    *place = one->next;
    close(one->status_file), close(one->call_file), close(one->runs_file), close(one->stat_file), free(one);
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

/* Returns the inode of a descriptor that is a socket, or else 0. */
static ino_t socket_of(const struct thread *one, int descriptor) {
    char path[64];
    struct stat status;
    sprintf(path, "/proc/%d/task/%d/fd/%d", one->id, one->id, descriptor);
    return !stat(path, &status) && S_ISSOCK(status.st_mode) ? status.st_ino : 0;
}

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

static bool is_wait_of_scheduler(const char *call);

/* Returns whether a thread is blocked. It is hot afterwards if it has run since the last call. It may be forgotten. */
static bool is_blocked(struct thread *one) {
    /* Two small files tell whether it has slept on. They cost half of its status. Not every kernel keeps the second. */
    const char *brief = strrchr(text_of(one->stat_file), ')');
    char first_state = brief ? brief[2] : 0;
    if (first_state == 'R' && one->is_traced) active_ns = real_ns();
    if (first_state == 'R') return one->is_hot = true, false;
    long run_ns = takes_turns ? 0 : atol(text_of(one->runs_file)); /* The order of a daemon's threads needs the full check. */
    bool has_run = run_ns != one->run_ns;
    if (first_state == 'S' && run_ns && !has_run && one->is_asleep && !one->is_hot && !one->is_expiring) return true;
    const char *status = text_of(one->status_file), *state = strstr(status, "\nState:\t");
    if (!state) return forget_thread(one), false;
    long switch_count = number_in(status, "\nvoluntary_ctxt_switches:");
    const char *states = one->is_suspended ? "DSZt" : one->is_held ? "t" : one->is_traced ? "SZ" : "ISTZ";
    bool blocked = strchr(states, state[strlen("\nState:\t")]) && !one->is_expiring;
    /* A call such as wait4() sets the state S before it looks for work. This file waits until the thread really sleeps. */
    const char *call = blocked && state[strlen("\nState:\t")] == 'S' ? text_of(one->call_file) : NULL;
    if (call) blocked = strncmp(call, "running", strlen("running"));
    one->is_parked = call ? is_wait_of_scheduler(call) : !one->is_suspended;
    one->is_hot = !blocked || has_run || switch_count != one->switch_count;
    one->switch_count = switch_count, one->run_ns = run_ns, one->is_asleep = blocked && call && *call;
    if (one->is_hot && one->is_traced) active_ns = real_ns();
    return blocked;
}

/* One pass could miss a thread that wakes an earlier one and then blocks. So all must be unchanged since their last
 * scan. Those that have probably run are scanned once more before that pass. */
static bool are_idle(bool includes_traced) {
    for (int attempt = 0; attempt < 4; attempt++) {
        bool has_changed = false;
        for (struct thread *one = threads; one; one = one->next)
            if (one->is_hot && (includes_traced || !one->is_traced) && !is_blocked(one)) return false;
        pid_t last_id = watch_new_threads();
        for (struct thread *one = threads; one; one = one->next) {
            if (one->is_traced && !includes_traced) continue;
            if (!is_blocked(one)) return false;
            has_changed |= one->is_hot;
        }
        if (!has_changed) return listed_at_id = last_id, true; /* During a fork, a list may lack the child. */
    }
    return false;
}

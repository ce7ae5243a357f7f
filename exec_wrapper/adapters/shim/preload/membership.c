/* Which processes and threads work for the request. All others see the real system.
 *
 * An application's process joins, with all of its threads, when it accepts a connection or receives data from a socket,
 * and stays a member until the page closes. A program that starts while the page is open is a member too,
 * and so is a *helper*: an older descendant of a synchronous worker, which may get its work through a pipe.
 *
 * A database thread joins only when it receives data, so that new and reused connections draw the same random bytes.
 * Its background threads keep the real clock, or they would spin.
 */

static void join(void) {
    uint64_t generation = open_generation();
    if (is_database) {
        if (generation && generation != self.generation) reseed_postgresql();
        enter(generation); /* Each statement starts at the agreed time, however long the previous one waited. */
    } else if (generation && generation != process.generation && !is_daemon()) {
        stop_monotonic_clock();
        if (!process.is_synchronous) page->may_have_loop = true;
        if (__atomic_exchange_n(&process.generation, generation, __ATOMIC_SEQ_CST) == generation) return;
        LIST_PROCESS(members, member_count, REAL(getpid)());
    }
}

/* Returns 0 if the process is gone. This allocates no memory, since an allocator may read the clock. */
static pid_t parent_of(pid_t id) {
    char text[128];
    snprintf(text, sizeof text, "/proc/%d/stat", id);
    long fd = bare_call(SYS_openat, AT_FDCWD, (long)text, O_RDONLY | O_CLOEXEC, 0, 0, 0);
    if (fd < 0) return 0;
    long size = bare_call(SYS_read, fd, (long)text, sizeof text - 1, 0, 0, 0);
    bare_call(SYS_close, fd, 0, 0, 0, 0, 0);
    text[size < 0 ? 0 : size] = 0;
    const char *name_end = strrchr(text, ')');
    return name_end ? atoi(name_end + strlen(") S ")) : 0;
}

static bool is_worker(pid_t id) {
    for (uint32_t at = 0; at < page->worker_count && at < ACCEPTORS_MAX; at++)
        if (page->workers[at] == id) return true;
    return false;
}

/* A helper wakes up only after its worker has accepted the request, so one look suffices. */
static void join_if_helper(uint64_t generation) {
    if (!page->worker_count || process.examined_generation == generation) return;
    int saved = errno;
    pid_t ancestor = bare_call(SYS_getppid, 0, 0, 0, 0, 0, 0);
    while (ancestor > 1 && ancestor != page->adapter_pid && !is_worker(ancestor)) ancestor = parent_of(ancestor);
    if (is_worker(ancestor)) join();
    process.examined_generation = generation, errno = saved;
}

static void begin_accept(void) {
    if (has_accepted()) __atomic_store_n(&page->idle_acceptor, REAL(getpid)(), __ATOMIC_SEQ_CST);
}

static int accepted(int fd) {
    if (is_database) return with_backend_id(fd);
    if (fd < 0 || is_daemon()) return fd;
    join();
    if (page) __atomic_store_n(&page->idle_acceptor, 0, __ATOMIC_SEQ_CST);
    if (in_request() && !has_accepted()) {
        self.accepted_generation = self.generation;
        if (__atomic_exchange_n(&process.seeded_generation, self.generation, __ATOMIC_SEQ_CST) != self.generation)
            reseed_worker();
        LIST_PROCESS(acceptors, acceptor_count, REAL(getpid)());
        if (process.is_synchronous) list_worker();
    }
    return fd;
}

static ssize_t received(int fd, ssize_t size) {
    if (size > GOODBYE_BYTES) note_database_message(fd);
    if (size > 0 && is_database && !admit_message(fd, size)) errno = ECONNRESET, size = -1;
    note_served_lane(size);
    if (size > 0) join();
    return size;
}

int accept(int fd, __SOCKADDR_ARG from, socklen_t *size) {
    if (has_database_port(fd)) return with_backend_id(accept_for_database(SOCKADDR(from), size, 0));
    return begin_accept(), accepted(REAL(accept)(fd, from, size));
}
int accept4(int fd, __SOCKADDR_ARG from, socklen_t *size, int flags) {
    if (has_database_port(fd)) return with_backend_id(accept_for_database(SOCKADDR(from), size, flags));
    return begin_accept(), accepted(REAL(accept4)(fd, from, size, flags));
}
ssize_t recv(int fd, void *data, size_t size, int flags) {
    ssize_t result = REAL(recv)(fd, data, size, flags);
    rewrite_login(fd, data, result), rewrite_cancel_request(data, result);
    return received(fd, result);
}
ssize_t recvmsg(int fd, struct msghdr *message, int flags) { return received(fd, REAL(recvmsg)(fd, message, flags)); }
ssize_t recvfrom(int fd, void *data, size_t size, int flags, __SOCKADDR_ARG from, socklen_t *from_size) {
    return received(fd, REAL(recvfrom)(fd, data, size, flags, from, from_size));
}

static void number_process(void) {
    process.number = has_joined() && !is_ordered_start() ? 1 + count(&page->process_count) : 0;
    self.accepted_generation = process.listed_generation = process.examined_generation = 0;
}

static void remember_setting(int index, const char *name) {
    const char *value = getenv(name);
    if (!value || asprintf(&settings[index], "%s=%s", name, value) < 0) settings[index] = NULL;
}

static void prepare_library(void *library) {
    replace_openssl_generator(library);
    find_sqlite_generator(library);
    find_fork_watchers(library);
    dlerror();
}

/* PHP loads its extensions with RTLD_DEEPBIND, which bypasses a preloaded library. For a name without a directory, this
 * must stay a tail call: the loader finds the caller's search path by the return address. */
void *dlopen(const char *path, int flags) {
    if (!page || !path || path[0] != '/') return REAL(dlopen)(path, flags & ~RTLD_DEEPBIND);
    void *library = REAL(dlopen)(path, flags & ~RTLD_DEEPBIND);
    if (library) prepare_library(library), redirect_notifications(library);
    return library;
}

/* A kept server remembers what it has drawn at its start, where a launcher such as npm draws more in a new domain. Both
 * may have the same interpreter, so there the first argument counts too. */
static uint32_t hash_of_process(void) {
    char words[512] = "";
    int file = page->keeps_server && is_daemon() ? REAL(syscall)(SYS_open, "/proc/self/cmdline", O_RDONLY) : -1;
    if (file >= 0) REAL(syscall)(SYS_pread64, file, words, sizeof words - 2, 0L), REAL(syscall)(SYS_close, file);
    uint32_t hash = hash_of_program(program_invocation_short_name);
    return file < 0 ? hash : 31 * hash + hash_of_program(words + strlen(words) + 1);
}

__attribute__((constructor)) static void start_shim(void) {
    const char *path = getenv("SPARE_SHIM_PAGE"), *clock_path = getenv("SPARE_SHIM_CLOCK");
    if (clock_path) given_time_us = map_page(clock_path);
    if (!path || clock_path) return;
    struct shared_page *mapped = map_page(path);
    is_database = getenv("SPARE_SHIM_DATABASE") != NULL;
    is_postgresql = is_database && EXPORTED("ProcessUtility_hook");
    serves_sql = getenv("SPARE_SHIM_SQL") && EXPORTED("ProcessUtility_hook");
    if (is_database) keep_password();
    remember_setting(0, "LD_PRELOAD");
    remember_setting(1, "SPARE_SHIM_PAGE");
    remember_setting(2, "GLIBC_TUNABLES");
    prepare_library(RTLD_DEFAULT);
    process_page = mapped;
    find_supervisor();
    process.program_hash = hash_of_process();
    process.is_synchronous = is_synchronous_program(program_invocation_short_name);
    if (!is_database) stop_monotonic_clock(), process.generation = open_generation();
    enter_container();
    park_or_list();
    number_process();
    pthread_atfork(NULL, NULL, number_process);
}

/* php-fpm clears the environment of its workers; the programs that they run still need the shim. */
int clearenv(void) {
    int result = REAL(clearenv)();
    for (int index = 0; index < SETTING_COUNT; index++)
        if (settings[index]) putenv(settings[index]);
    return result;
}

static size_t count_of(char *const environment[]) {
    size_t size = 0;
    while (environment && environment[size]) size++;
    return size;
}

/* The environment of a new program, with the shim's settings; `extended` must have space for them and a NULL. */
static char *const *with_shim(char *const environment[], char *extended[]) {
    if (container.kept.count) return with_kept(&container.kept, environment, extended);
    if (!in_application() || !environment) return environment;
    size_t size = 0;
    for (; environment[size]; size++) {
        if (!strncmp(environment[size], "SPARE_SHIM_PAGE=", 16)) return environment;
        extended[size] = environment[size];
    }
    for (int index = 0; index < SETTING_COUNT; index++)
        if (settings[index]) extended[size++] = settings[index];
    extended[size] = NULL;
    return extended;
}

int execve(const char *path, char *const arguments[], char *const environment[]) {
    char *extended[count_of(environment) + SETTING_COUNT + 1 + kept_space(&container.kept, environment)];
    confine_program(path, false);
    return REAL(execve)(path, arguments, with_shim(environment, extended));
}

/* Within the C library, these do not pass through the function above. */
int execv(const char *path, char *const arguments[]) {
    if (container.kept.count) return execve(path, arguments, environ);
    return confine_program(path, false), REAL(execv)(path, arguments);
}
int execvp(const char *name, char *const arguments[]) {
    confine_program(name, true);
    if (!container.kept.count) return REAL(execvp)(name, arguments);
    char *extended[count_of(environ) + kept_space(&container.kept, environ)];
    return execvpe(name, arguments, with_kept(&container.kept, environ, extended));
}

/* `finish` may use the array `arguments`, and `list` for what follows it. cron starts its jobs in this way. */
#define WITH_LISTED_ARGUMENTS(name, finish) \
    int name(const char *path, const char *first, ...) { \
        va_list list; \
        size_t size = 1; \
        va_start(list, first); \
        for (const char *next = first; next; size++) next = va_arg(list, char *); \
        va_end(list); \
        char *arguments[size]; \
        va_start(list, first); \
        for (size_t at = 0; at < size; at++) arguments[at] = at ? va_arg(list, char *) : (char *)first; \
        int result = finish; \
        va_end(list); \
        return result; }
WITH_LISTED_ARGUMENTS(execl, execv(path, arguments))
WITH_LISTED_ARGUMENTS(execlp, execvp(path, arguments))
WITH_LISTED_ARGUMENTS(execle, execve(path, arguments, va_arg(list, char *const *)))

#define SPAWN(name, searches)                                                                                 \
    int name(pid_t *pid, const char *path, const posix_spawn_file_actions_t *actions,                         \
             const posix_spawnattr_t *attributes, char *const arguments[], char *const environment[]) {       \
        char *extended[count_of(environment) + SETTING_COUNT + 1 + kept_space(&container.kept, environment)];                  \
        struct spawn own = {REAL(name), pid, path, actions, attributes, arguments, with_shim(environment, extended)}; \
        return spawn_program(&own, searches); \
    }
SPAWN(posix_spawn, false)
SPAWN(posix_spawnp, true)

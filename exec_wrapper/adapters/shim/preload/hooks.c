/* The shim's side of the hooks for Python, Node.js, Ruby and Perl.
 *
 * A hook calls the shim by asking for the priority of a process that cannot exist. All four languages can do so without
 * a native extension, and it costs no system call.
 */

enum hook_call {
    GET_REQUEST = 0x53500000, /* returns a number that differs for each request, or 0 outside of one */
    SET_SYNCHRONOUS,          /* this process has accepted a connection, and takes no other before it has finished */
    FEIGN_FORK,               /* this thread's next getpid returns another id, so that a library reseeds itself */
};

/* Call this in a synchronous process, after it has accepted a connection. With threads, Apache is not synchronous. */
static void list_worker(void) {
    if (!in_application() || process.listed_generation == self.generation) return;
    if (REAL(syscall)(SYS_gettid) != REAL(getpid)()) return;
    process.listed_generation = self.generation;
    LIST_PROCESS(workers, worker_count, REAL(getpid)());
}

static int answer_hook(enum hook_call call) {
    if (call == SET_SYNCHRONOUS) return list_worker(), process.is_synchronous = true;
    if (!in_application()) return 0;
    if (call == GET_REQUEST) return 1 + self.generation % INT_MAX;
    return self.feigns_fork = true;
}

/* The C libraries differ in the type of the first parameter. */
int override_getpriority(int kind, id_t id) __asm__("getpriority");
int override_getpriority(int kind, id_t id) {
    bool is_hook = kind == PRIO_PROCESS && id >= GET_REQUEST && id <= FEIGN_FORK;
    return is_hook ? answer_hook(id) : REAL(getpriority)(kind, id);
}

/* Servers without a hook whose workers finish a request before they take the next. nginx only passes requests on. */
static bool is_synchronous_program(const char *name) {
    return !strcmp(name, "nginx") || !strcmp(name, "apache2") || !strcmp(name, "httpd") || !strncmp(name, "php-fpm", 7);
}

/* V8 optimizes hot code in another thread, which gets no turn while a kept server computes. A first password hash in
 * JavaScript would then take twenty times as long. NODE_OPTIONS cannot have this flag, and the hook comes too late. */
__attribute__((constructor)) static void optimize_javascript_at_once(void) {
    void (*set_flags)(const char *) = EXPORTED("_ZN2v82V818SetFlagsFromStringEPKc");
    if (set_flags) set_flags("--no-concurrent-recompilation");
    else dlerror();
}

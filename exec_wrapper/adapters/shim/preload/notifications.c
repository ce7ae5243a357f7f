/* LISTEN, UNLISTEN and NOTIFY. The proxy has the listeners, so the server only reports what a transaction has asked
 * for, when it commits. See `sql/reports.py`, and docs/internals/rules/postgresql.md, T12.
 *
 * The structures are the first fields of the server's own, which are the same in PostgreSQL 15 to 17.
 */

enum { PG_NOTIFY_OID = 3036, CHANNEL_BYTES = 64, PAYLOAD_BYTES = 8000, STACK_FRAME_BYTES = 4096 };
enum { TRIGGER_OPERATION = 3, TRIGGER_ROW = 4, TRIGGER_TIMING = 0x18, PROGRAM_LIMIT_EXCEEDED = 5 | 4 << 6 };
enum { WARNING_LEVEL = 19, WARNING_CODE = 1 << 6 };
struct channel_statement { int tag; const char *channel, *payload; };
struct heap_row { uint32_t size; uint16_t place[3]; uint32_t table; void *header; };
struct trigger_call { int tag, event; void *relation; struct heap_row *row; };
struct plpgsql_context { struct plpgsql_context *previous; void *callback; struct { void *function; struct trigger_call *trigger; } *state; };
struct argument { long value; bool is_null; };
struct pending { struct pending *earlier, *later; uint32_t subtransaction, size; size_t total_size; char report[]; };

static long (*utility_without_channels)(EIGHT_WORDS);
static void digest_notification(char kind, const char *channel, const char *payload);
static struct pending no_pending, *last_pending = &no_pending;

#define RAISE(level, code, ...) do { \
    if (!SERVER(bool (*)(int, const char *), "errstart")(level, NULL)) break; \
    SERVER(int (*)(int), "errcode")(code); \
    SERVER(int (*)(const char *, ...), "errmsg")(__VA_ARGS__); \
    SERVER(void (*)(const char *, int, const char *), "errfinish")("shim.c", 0, __func__); } while (0)

static struct argument *arguments_of(void *call) { return (void *)&((struct function_call *)call)->first; }

/* Among the error contexts of PL/pgSQL, only that of a running function has its argument in the same stack frame. */
static struct trigger_call *trigger_of(const struct plpgsql_context *context) {
    static void *known;
    Dl_info found;
    if (labs((long)context->state - (long)context) > STACK_FRAME_BYTES) return NULL;
    if (!known && dladdr(context->callback, &found) && strstr(found.dli_fname, "/plpgsql.so")) known = context->callback;
    return context->callback == known ? context->state->trigger : NULL;
}

/* Names the outermost UPDATE or DELETE whose AFTER trigger is running, and the row. Replicas find rows in any order. */
static void describe_changed_row(char *text) {
    for (struct plpgsql_context *at = *SERVER(void **, "error_context_stack"); at; at = at->previous) {
        const struct trigger_call *call = trigger_of(at);
        if (!call || (call->event & (TRIGGER_TIMING | TRIGGER_ROW)) != TRIGGER_ROW || !(call->event & TRIGGER_OPERATION)) continue;
        const struct heap_row *row = call->row;
        uint32_t command = SERVER(uint32_t (*)(void *), "HeapTupleHeaderGetCmax")(row->header);
        sprintf(text, "%x %x.%x.%x.%x", command, row->table, row->place[0], row->place[1], row->place[2]);
    }
}

static void warn_of_lost_notification(void) {
    static bool has_warned;
    if (!has_warned) RAISE(WARNING_LEVEL, WARNING_CODE, "the notifications of a management command reach no listener");
    has_warned = true;
    note_use_by_command(CHANNELS_SUBJECT);
}

static void add_pending(char kind, const char *channel, const char *payload) {
    if (!self.lane_page) return kind == 'A' ? warn_of_lost_notification() : (void)0;
    digest_notification(kind, channel, payload);
    char row[48] = "", report[sizeof row + CHANNEL_BYTES + PAYLOAD_BYTES + 2];
    describe_changed_row(row);
    uint32_t size = sprintf(report, "!%c%s%c%s%c%s", kind, row, 0, channel, 0, payload);
    if (kind != 'A' || is_restricted()) page->effects |= CHANGED_SESSION; /* so it is no plain query (T3) */
    if (size == last_pending->size && !memcmp(report, last_pending->report, size)) return;
    size_t total_size = last_pending->total_size + sizeof no_pending + size - strlen(row);
    if (total_size > page->notification_bytes_max)
        RAISE(ERROR_LEVEL, PROGRAM_LIMIT_EXCEEDED, "a transaction may have %d MiB of notifications; split it",
              page->notification_bytes_max >> 20);
    void *memory = *SERVER(void **, "TopTransactionContext");
    struct pending *added = SERVER(void *(*)(void *, size_t), "MemoryContextAlloc")(memory, sizeof *added + size);
    *added = (struct pending){last_pending, NULL, SERVER(uint32_t (*)(void), "GetCurrentSubTransactionId")(), size, total_size};
    memcpy(added->report, report, size);
    last_pending->later = added, last_pending = added;
}

static void notify(const char *channel, const char *payload) {
    channel = channel ?: "", payload = payload ?: ""; /* An extension may pass NULL. */
    if (*channel && strlen(channel) < CHANNEL_BYTES && strlen(payload) < PAYLOAD_BYTES) add_pending('A', channel, payload);
    else SERVER(void (*)(const char *, const char *), "Async_Notify")(channel, payload); /* raises the error */
}

static const char *text_argument(void *call, int at) {
    return arguments_of(call)[at].is_null ? "" : SERVER(char *(*)(long), "text_to_cstring")(arguments_of(call)[at].value);
}

static long on_pg_notify(void *call) { return notify(text_argument(call, 0), text_argument(call, 1)), 0; }

static long on_channel_utility(EIGHT_WORDS) {
    const char *tag = tag_of(a);
    const struct channel_statement *statement = utility_of(a)->statement;
    bool listens = !strcmp(tag, "LISTEN");
    if (!strcmp(tag, "NOTIFY"))
        notify(statement->channel, statement->payload);
    else if ((listens || !strcmp(tag, "UNLISTEN")) && !SERVER(bool (*)(void), "InSecurityRestrictedOperation")())
        add_pending(listens ? '+' : '-', statement->channel ?: "", "");
    else
        utility_without_channels(a, b, c, d, e, f, g, h);
    if (!strcmp(tag, "DISCARD ALL")) add_pending('-', "", "");
    return 0;
}

static void report_pending(int event) {
    if (event == XACT_EVENT_COMMIT && last_pending != &no_pending) {
        for (struct pending *one = &no_pending; one != last_pending;) one = one->later, put_message('N', one->report, one->size);
        put_message('N', "!C", 2);
    }
    if (event == XACT_EVENT_COMMIT || event == XACT_EVENT_ABORT) last_pending = &no_pending;
}

static void drop_later_pending(int event, uint32_t subtransaction) {
    while (event == SUBXACT_EVENT_ABORT && last_pending->subtransaction >= subtransaction) {
        last_pending = last_pending->earlier;
        SERVER(void (*)(void *), "pfree")(last_pending->later);
    }
}

/* No preloaded library precedes a program's own symbols. To catch an extension's calls of the server's functions, its
 * table of addresses is changed, which Debian's linker options make complete and read-only at this point. */
static void redirect_table(const struct link_map *map, int table_tag, int size_tag, void *former, void *own) {
    const ElfW(Rela) *calls = NULL;
    size_t count = 0;
    for (const ElfW(Dyn) *entry = map->l_ld; entry->d_tag != DT_NULL; entry++) {
        if (entry->d_tag == table_tag) calls = (void *)entry->d_un.d_ptr;
        if (entry->d_tag == size_tag) count = entry->d_un.d_val / sizeof *calls;
    }
    for (size_t at = 0; at < count; at++) {
        void **address = (void **)(map->l_addr + calls[at].r_offset);
        if (ELF64_R_SYM(calls[at].r_info) && *address == former) replace_constant(address, own);
    }
}

static void redirect_calls(const struct link_map *map, void *former, void *own) {
    redirect_table(map, DT_JMPREL, DT_PLTRELSZ, former, own);
    redirect_table(map, DT_RELA, DT_RELASZ, former, own); /* for a library that was compiled with -fno-plt */
}

/* The extension tcn calls the server's function itself. */
static void redirect_notifications(void *library) {
    struct link_map *map;
    if (!utility_without_channels || dlinfo(library, RTLD_DI_LINKMAP, &map)) return;
    redirect_calls(map, SERVER(void *, "Async_Notify"), notify);
}

static void observe_channels(void) {
    utility_without_channels = chain_hook(EXPORTED("ProcessUtility_hook"), on_channel_utility, NULL);
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(report_pending, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(drop_later_pending, NULL);
    replace_builtin(PG_NOTIFY_OID, on_pg_notify);
}

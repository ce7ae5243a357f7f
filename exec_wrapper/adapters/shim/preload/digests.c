/* Reports a digest of the rows that each statement writes or locks, and of its notifications, so that a replay can be
 * checked. See docs/internals/rules/postgresql.md, T3.
 *
 * The digest is the sum of the hashes of new rows minus those of old ones. It thus depends neither on the order in which
 * a replica finds rows, nor on their intermediate versions. It uses their text, because replicas copy that and not their
 * bytes. The hooks are those of the heap, because a table that is new or being rewritten fires no trigger.
 */

enum { TID_OID = 27, SUBXACT_EVENT_START = 0, TM_OK = 0, SMALL_BLOCK_BYTES = 8192 };
enum { CONTEXT_USER = 6, SOURCE_SESSION = 13, UNTIL_NEST_LEVEL_ENDS = 2 };
enum { LOCK_OF_QUERY = 1, SYSTEM_COLUMN_COUNT = 7 }; /* TUPLE_LOCK_FLAG_LOCK_UPDATE_IN_PROGRESS; the offset in a set of columns */
struct subtransaction_start { uint64_t statement, digest; size_t lock_count; bool needs_same_state; };
struct hashed_row { uint64_t hash; bool is_own; /* The transaction has written this version. */ };
struct row_lock { uint64_t hash; uint16_t place[4]; };

static struct table_methods plain_heap;
static uint64_t statement_digest, statement_number;
static struct { struct row_lock *all; size_t count, capacity; } statement_locks;
static bool needs_same_state;
static void add_assignments(void), digest_hidden_effects(void);

/* For an effect that has no digest. The adapter uses the count of commits instead, which only the turn keeps constant. */
static void require_same_state(void) {
    if (must_be_repeatable()) stop_step(NEEDS_TURN);
    needs_same_state = true;
}

static uint64_t hash_value(const char *text, uint64_t seed) {
    return SERVER(uint64_t (*)(const char *, int, uint64_t), "hash_bytes_extended")(text ?: "", text ? strlen(text) + 1 : 0, seed);
}

static void digest_notification(char kind, const char *channel, const char *payload) {
    statement_digest += hash_value(payload, hash_value(channel, kind));
}

/* A replay may give a new table another id, and the names of temporary schemas and of transient tables contain ids. */
static uint64_t hash_name(const char *name, uint64_t seed) {
    return hash_value(name && strncmp(name, "pg_temp_", strlen("pg_temp_")) ? name : NULL, seed);
}

/* The session may round floats. Returns a level for AtEOXact_GUC, or 0. An error restores the setting too. */
static int show_exact_floats(void) {
    if (*SERVER(int *, "extra_float_digits") > 0) return 0;
    int level = SERVER(int (*)(void), "NewGUCNestLevel")();
    SERVER(int (*)(const char *, const char *, int, int, int, bool, int, bool), "set_config_option")(
        "extra_float_digits", "1", CONTEXT_USER, SOURCE_SESSION, UNTIL_NEST_LEVEL_ENDS, true, 0, false);
    return level;
}

/* The row is in `slot`, or else at `place`. A temporary table may store such places, which differ between replicas. */
static struct hashed_row hash_row(struct relation *table, void *slot, const void *place, bool prefers_key) {
    static void *memory;
    if (table->oid < FIRST_AGREED_OID) return (struct hashed_row){0, true};
    if (!memory)
        memory = SERVER(void *(*)(void *, const char *, size_t, size_t, size_t), "AllocSetContextCreateInternal")(
            *SERVER(void **, "TopMemoryContext"), "row digests", 0, SMALL_BLOCK_BYTES, SMALL_BLOCK_BYTES);
    void **current = SERVER(void **, "CurrentMemoryContext"), *outer = *current;
    struct heap_row stored, *row = &stored;
    int buffer = 0;
    *current = memory;
    if (slot) {
        row = SERVER(void *(*)(void *, bool, bool *), "ExecFetchSlotHeapTuple")(slot, false, NULL);
    } else {
        memcpy(stored.place, place, sizeof stored.place);
        if (!SERVER(bool (*)(void *, void *, void *, int *, bool), "heap_fetch")(table, SERVER(void *, "SnapshotAnyData"), row, &buffer, false))
            abort();
    }
    uint32_t schema = SERVER(uint32_t (*)(uint32_t), "get_rel_namespace")(table->oid);
    uint64_t hash = hash_name(SERVER(char *(*)(uint32_t), "get_namespace_name")(schema), 0);
    hash = hash_name(SERVER(char *(*)(void *), "SPI_getrelname")(table), hash);
    void *key = prefers_key ? SERVER(void *(*)(void *), "RelationGetIdentityKeyBitmap")(table) : NULL;
    bool is_own = slot || SERVER(bool (*)(uint32_t), "TransactionIdIsCurrentTransactionId")(*(uint32_t *)row->header);
    int level = show_exact_floats();
    for (int column = 1; column <= *(int *)table->columns; column++) {
        if (key && !SERVER(bool (*)(int, void *), "bms_is_member")(column + SYSTEM_COLUMN_COUNT, key)) continue;
        uint32_t type = SERVER(uint32_t (*)(void *, int), "SPI_gettypeid")(table->columns, column);
        bool is_place = type == TID_OID && SERVER(bool (*)(uint32_t), "isAnyTempNamespace")(schema);
        if (is_place) require_same_state();
        if (!type || is_place) continue;
        const char *value = SERVER(char *(*)(void *, void *, int), "SPI_getvalue")(row, table->columns, column);
        if (value) hash = hash_value(value, hash + column);
    }
    if (level) SERVER(void (*)(bool, int), "AtEOXact_GUC")(true, level);
    if (buffer) SERVER(void (*)(int), "ReleaseBuffer")(buffer);
    *current = outer;
    SERVER(void (*)(void *), "MemoryContextReset")(memory);
    return (struct hashed_row){hash, is_own};
}

static void digest_insert(void *table, void *slot, long command, long options, void *bulk) {
    ((__typeof__(&digest_insert))plain_heap.tuple_insert)(table, slot, command, options, bulk);
    statement_digest += hash_row(table, slot, NULL, false).hash;
}

static void digest_upsert(void *table, void *slot, long token, bool has_succeeded) {
    ((__typeof__(&digest_upsert))plain_heap.tuple_complete_speculative)(table, slot, token, has_succeeded);
    if (has_succeeded) statement_digest += hash_row(table, slot, NULL, false).hash;
}

static void digest_copy(void *table, void **slots, int count, long command, long options, void *bulk) {
    ((__typeof__(&digest_copy))plain_heap.multi_insert)(table, slots, count, command, options, bulk);
    for (int at = 0; at < count; at++) statement_digest += hash_row(table, slots[at], NULL, false).hash;
}

static int digest_delete(void *table, void *place, long c, long d, long e, long f, long g, long h) {
    int result = ((__typeof__(&digest_delete))plain_heap.tuple_delete)(table, place, c, d, e, f, g, h);
    if (result == TM_OK) statement_digest -= hash_row(table, NULL, place, false).hash;
    return result;
}

static int digest_update(void *table, void *place, void *slot, long d, long e, long f, long g, long h, long i, long j) {
    uint16_t former[3];
    memcpy(former, place, sizeof former);
    int result = ((__typeof__(&digest_update))plain_heap.tuple_update)(table, place, slot, d, e, f, g, h, i, j);
    if (result != TM_OK) return result;
    struct hashed_row old = hash_row(table, NULL, former, false);
    statement_digest += hash_row(table, slot, NULL, false).hash - old.hash;
    if (!old.is_own) statement_digest += hash_value("updated", old.hash); /* It is locked even if nothing changes. */
    return result;
}

/* The locks of foreign keys follow from the written rows. Others may change a row that is locked FOR KEY SHARE. */
static int digest_lock(void *table, void *place, long c, long d, long e, int mode, long g, uint8_t flags, long i) {
    int result = ((__typeof__(&digest_lock))plain_heap.tuple_lock)(table, place, c, d, e, mode, g, flags, i);
    if (result != TM_OK || !(flags & LOCK_OF_QUERY) || SERVER(bool (*)(void), "InNoForceRLSOperation")()) return result;
    struct hashed_row row = hash_row(table, NULL, place, true);
    if (row.is_own) return result;
    struct row_lock lock = {hash_value("locked", row.hash + mode)};
    memcpy(lock.place, place, sizeof(uint16_t[3]));
    if (statement_locks.count == statement_locks.capacity) {
        statement_locks.capacity = 2 * statement_locks.capacity + 1;
        if (!(statement_locks.all = realloc(statement_locks.all, statement_locks.capacity * sizeof lock))) abort();
    }
    statement_locks.all[statement_locks.count++] = lock;
    return result;
}

static int compare_row_locks(const void *one, const void *other) { return memcmp(one, other, sizeof(struct row_lock)); }

/* Each lock counts once, because the plan decides how often a subquery takes it. */
static void add_row_locks(void) {
    struct row_lock *all = statement_locks.all;
    if (!all) return;
    qsort(all, statement_locks.count, sizeof *all, compare_row_locks);
    for (size_t at = 0; at < statement_locks.count; at++)
        if (!at || compare_row_locks(&all[at - 1], &all[at])) statement_digest += all[at].hash;
    free(all);
    memset(&statement_locks, 0, sizeof statement_locks);
}

/* What a block with EXCEPTION has written before its error depends on the order of rows. */
static void undo_digest(int event) {
    static struct subtransaction_start *starts;
    static int capacity;
    int level = SERVER(int (*)(void), "GetCurrentTransactionNestLevel")();
    if (level >= capacity && !(starts = realloc(starts, (capacity = 2 * level) * sizeof *starts))) abort();
    if (event == SUBXACT_EVENT_START)
        starts[level] = (struct subtransaction_start){statement_number, statement_digest, statement_locks.count, needs_same_state};
    if (event != SUBXACT_EVENT_ABORT) return;
    struct subtransaction_start start = starts[level].statement == statement_number ? starts[level] : (struct subtransaction_start){0};
    statement_digest = start.digest, statement_locks.count = start.lock_count, needs_same_state = start.needs_same_state;
}

/* Called before the server sends a message. The report precedes CommandComplete or PortalSuspended. */
static void report_digest(char kind) {
    char report[32];
    if (page->revision < 2 || !strchr("CsEZ", kind)) return;
    add_row_locks(), add_assignments();
    if (needs_same_state && strchr("Cs", kind)) put_message('N', "!W", strlen("!W"));
    if (statement_digest && strchr("Cs", kind)) put_message('N', report, sprintf(report, "!W%016lx", statement_digest));
    statement_digest = 0, needs_same_state = false, statement_number++;
}

static void digest_writes(void) {
    if (page->revision < 2) return;
    struct table_methods *heap = heap_methods();
    plain_heap = *heap;
    replace_constant(&heap->tuple_insert, digest_insert);
    replace_constant(&heap->tuple_complete_speculative, digest_upsert);
    replace_constant(&heap->multi_insert, digest_copy);
    replace_constant(&heap->tuple_delete, digest_delete);
    replace_constant(&heap->tuple_update, digest_update);
    replace_constant(&heap->tuple_lock, digest_lock);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(undo_digest, NULL);
    digest_hidden_effects();
}

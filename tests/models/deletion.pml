/* The deletion of the disks of retired domains.
 *
 * It follows core/recovery/deletion.py and core/cell/copies.py. A server judges by a cell state that may be old, so the
 * deletion comes at any time after the judgement. Any number of domains may crash, which leaves their disks intact. A
 * fault corrupts a disk, and may stay unnoticed. Departures, restarts and the truncation of the log are left out.
 *
 * Invariant: At least T disks hold the correct state.
 * Bounds: F is f; the cell has F+1 servers with two places each, and FRESH domains may be added. At most F+EXCESS faults
 *   exist at once. A fault lasts until its domain is retired and its server has no vacant place.
 * Covers: D1, M7
 *
 * Holds (quick): F=1 FRESH=1 EXCESS=0
 * Holds (large): F=1 FRESH=2 EXCESS=0
 * Holds (large): F=2 FRESH=0 EXCESS=0
 * Fails (quick): F=1 FRESH=0 EXCESS=0 WITHOUT_MARGIN -- D1: one of the T remaining copies is faulty
 * Fails (long): F=1 FRESH=0 EXCESS=0 WITHOUT_PROOF -- D1: a crash is taken for the one fault
 * Fails (long): F=1 FRESH=2 EXCESS=0 WITHOUT_VACANCY -- D1: a fault still counts after its domain was replaced
 * Fails (long): F=1 FRESH=0 EXCESS=0 WITHOUT_RETIREMENT -- D1: each server deletes a copy that the other counts on
 * Fails (long): F=1 FRESH=2 EXCESS=0 WITHOUT_SYNC -- M7: a domain counts as a copy before its disk holds the state
 * Fails (long): F=1 FRESH=0 EXCESS=1 -- Limit: two faults leave one correct copy
 */

#define SERVERS (F + 1)
#define FIRST (2 * SERVERS)
#define DOMAINS (FIRST + FRESH)
#define T (F + 1)

mtype = { unborn, starting, present, crashed, proven };  /* roles; the last two are retired */
mtype = { empty_disk, correct, corrupt };
mtype role[DOMAINS] = unborn, disk[DOMAINS] = empty_disk;
byte server[DOMAINS];
byte newest[FIRST];                   /* per server: 1 + its two most recently retired domains */
bool is_fault[DOMAINS], is_condemned[DOMAINS];
byte born = FIRST;
byte d, i, s, copies, donors, intact, fault_count, proven_count, placed[SERVERS], booting[SERVERS];

#define IS_RETIRED(d) (role[d] == crashed || role[d] == proven)
#ifdef WITHOUT_PROOF
#define IS_PROVEN(n) ((n) && IS_RETIRED((n) - 1))
#else
#define IS_PROVEN(n) ((n) && role[(n) - 1] == proven)
#endif
#ifdef WITHOUT_VACANCY
#define VACANT(s) 2
#else
#define VACANT(s) (2 - placed[s])
#endif
#ifdef WITHOUT_MARGIN
#define NEEDED T
#else
#define NEEDED (T + (proven_count < F -> F - proven_count : 0))
#endif

inline survey() {
  for (i : 0 .. DOMAINS - 1) {
    copies = copies + (role[i] == present);
    donors = donors + (role[i] == present && disk[i] == correct);
    intact = intact + (disk[i] == correct);
    placed[server[i]] = placed[server[i]] + (role[i] == present);
    booting[server[i]] = booting[server[i]] + (role[i] == starting)
  }
  for (i : 0 .. DOMAINS - 1) {
    is_fault[i] = is_fault[i] && !(IS_RETIRED(i) && placed[server[i]] == 2);
    fault_count = fault_count + is_fault[i]
  }
  for (i : 0 .. FIRST - 1) {
    proven_count = proven_count + (i % 2 < VACANT(i / 2) && IS_PROVEN(newest[i]))
  }
  assert(intact >= T)
}

inline clear() {
  d = 0; s = 0; copies = 0; donors = 0; intact = 0; fault_count = 0; proven_count = 0;
  for (i : 0 .. SERVERS - 1) { placed[i] = 0; booting[i] = 0 }
  i = 0
}

inline retire(reason) {
  role[d] = reason; newest[2 * s + 1] = newest[2 * s]; newest[2 * s] = d + 1;
  printf("domain %d is retired: %e\n", d, reason)
}

active proctype cell() {
  d_step {
    for (i : 0 .. FIRST - 1) { role[i] = present; disk[i] = correct; server[i] = i / 2 }
  };
  do
  :: atomic {
       d_step { survey() };
       select(d : 0 .. DOMAINS - 1);
       s = server[d];
       if
       :: role[d] == present && disk[d] == correct && fault_count < F + EXCESS ->
          disk[d] = corrupt; is_fault[d] = true; printf("domain %d is corrupted\n", d)
       :: role[d] == present -> retire(crashed)
       :: role[d] == present && disk[d] == corrupt -> retire(proven)

       :: d < FIRST && born < DOMAINS && placed[s] + booting[s] < 2 ->
          role[born] = starting; server[born] = s; printf("domain %d boots on server %d\n", born, s); born++
       :: disk[d] == empty_disk && (role[d] == starting || role[d] == present) && donors >= T ->
          disk[d] = correct; printf("domain %d has synced the state\n", d)
#ifdef WITHOUT_SYNC
       :: role[d] == starting ->
#else
       :: role[d] == starting && disk[d] == correct ->
#endif
          role[d] = present; printf("domain %d gets its role\n", d)

#ifdef WITHOUT_RETIREMENT
       :: disk[d] != empty_disk && copies - (role[d] == present) >= NEEDED ->
#else
       :: disk[d] != empty_disk && IS_RETIRED(d) && copies >= NEEDED ->
#endif
          is_condemned[d] = true; printf("the disk of domain %d may be deleted\n", d)
       :: is_condemned[d] -> is_condemned[d] = false; disk[d] = empty_disk; printf("it deletes the disk of %d\n", d)
       :: else
       fi;
       d_step { clear() }
     }
  od
}

/* A server that has left resumes with its own disks and a peer's backlog.
 *
 * It follows core/cell/transitions/absence.py, core/execution/backlog.py and core/recovery/resumption.py for one disk.
 * The state is the set of positions whose updates it contains. A domain executes requests before they are stable. While
 * its server is away, its disk may fall back to any earlier state. A faulty domain has any state and claims any cursor.
 * Voting, images, the second disk and the snapshot that is the fall-back are left out.
 *
 * Invariant: A correct domain joins with the agreed state. A faulty one joins only while it still counts as a fault.
 * Bounds: The log has at most LAST requests. The server leaves and returns once.
 * Covers: L15
 *
 * Holds (quick): LAST=3
 * Holds (large): LAST=5
 * Fails (quick): LAST=3 WITHOUT_COVERAGE -- L15: a disk that is behind the backlog lacks an update
 * Fails (long): LAST=3 WITHOUT_SKIP -- L15: the disk contains a request that the others have skipped
 * Fails (long): LAST=3 WITHOUT_RESTART -- L15: the disk contains a request from a lost end of the log
 * Fails (long): LAST=3 WITHOUT_CONVICTION -- L15: a domain that is proven faulty comes back
 * Fails (long): LAST=3 WITHOUT_RECOVERY -- L15: an intruder sits out a recovery
 * Fails (long): LAST=3 WITHOUT_RETIREMENT -- L15: the absence is revoked after the domain has booted
 * Fails (long): LAST=3 WITHOUT_SYNC -- L15: a power cut after the join takes back updates that no log holds
 */

#define BIT(position) (1 << (position))
#define BELOW(position) (BIT(position) - 1)

mtype = { serving, away, resuming, joined, retired };
mtype phase = serving;
byte ordered, stable;        /* the last request in the log, and the peer's stable prefix */
byte writes;                 /* the positions that have an update */
byte backlog, dropped;       /* the updates that the peer keeps, and the last one that it has dropped */
byte state, cursor = 1;      /* of the domain */
byte synced;                 /* the state on its disk while it resumes */
byte left_at, point, i;
bool is_listed;              /* the cell state has an absence */
bool is_faulty, is_counted;  /* whether the cell still allows for that fault */

inline revoke() {
  is_listed = false;
#ifndef WITHOUT_RETIREMENT
  phase = (phase == resuming -> retired : phase)
#endif
}

active proctype cell() {
  do
  :: phase == joined || phase == retired -> break
  :: else -> atomic {
       if
       :: ordered < LAST -> ordered++; printf("read %d is ordered\n", ordered)
       :: ordered < LAST -> ordered++; writes = writes | BIT(ordered); printf("write %d is ordered\n", ordered)
       :: stable < ordered -> stable++; backlog = backlog | (writes & BIT(stable)); printf("%d is stable\n", stable)
       :: backlog ->
          do :: backlog & BIT(dropped) -> break :: else -> dropped++ od;
          backlog = backlog & ~BIT(dropped); printf("the peer drops update %d\n", dropped)

       :: phase == serving && cursor <= ordered ->
          state = state | (writes & BIT(cursor)); printf("the domain executes %d\n", cursor); cursor++
       :: phase == serving && !is_faulty ->
          is_faulty = true; is_counted = true; state = 1; printf("the domain becomes faulty\n")
       :: phase == serving -> phase = away; left_at = ordered; is_listed = true; printf("its server leaves\n")
       :: phase == away && cursor > 1 ->
          cursor--; state = state & BELOW(cursor); printf("the disk falls back to cursor %d\n", cursor)
       :: phase == away && is_faulty && cursor <= LAST -> cursor++; printf("it claims cursor %d\n", cursor)

       :: phase != serving && stable < ordered ->
          stable++; writes = writes & ~BIT(stable); printf("%d is skipped\n", stable);
#ifndef WITHOUT_SKIP
          if :: stable <= left_at -> revoke() :: else fi
#endif
       :: phase != serving ->
          select(i : 0 .. LAST); ordered = (i < ordered -> i : ordered); i = 0;
          stable = ordered; dropped = ordered; backlog = 0; writes = writes & BELOW(ordered + 1);
          printf("the cell restarts with a log that ends at %d\n", ordered);
#ifndef WITHOUT_RESTART
          revoke()
#endif
       :: phase != serving && is_counted -> is_counted = false; printf("the domain is proven faulty\n");
#ifndef WITHOUT_CONVICTION
          revoke()
#endif
       :: phase != serving -> is_counted = false; printf("a recovery begins\n");
#ifndef WITHOUT_RECOVERY
          revoke()
#endif

       :: phase == away && is_listed && cursor <= left_at + 1 ->
          phase = resuming; point = ordered + 1; synced = state; printf("Resuming is ordered before %d\n", point)
#ifdef WITHOUT_COVERAGE
       :: phase == resuming && cursor < point && cursor <= stable ->
#else
       :: phase == resuming && cursor < point && cursor <= stable && cursor > dropped ->
#endif
          state = state | (backlog & BIT(cursor)); printf("it fetches position %d\n", cursor); cursor++
       /* `ServerLeft` lies between the cursor and `Resuming`, so the last fetch waits until it is stable. */
       :: phase == resuming && cursor == point && stable >= point - 1 ->
#ifndef WITHOUT_SYNC
          synced = state;
#endif
          phase = joined; printf("the server joins\n");
          assert((is_faulty -> is_counted : synced == (writes & BELOW(point))))
       fi
     }
  od
}

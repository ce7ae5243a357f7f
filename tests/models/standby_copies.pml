/* A waiting primary and its standby, whose files and records may be put back from copies. It follows, in
 * replica_manager, server/storage/standby_source.py and state/standby/decisions.py.
 *
 * A state is a set of writes, so comparing two states stands for comparing the digests of two chains. Each cell acts as
 * one correct server; standby.pml has the quorums, the reads and the promotion itself. The record always says that
 * replies wait, as an outdated copy does. The primary may be lost at any time, so the standby's word alone decides. The
 * follower compares the standby's current link, and a detachment reaches the standby unless CUT_OFF is set.
 *
 * Invariant: While replies wait, the standby has each write when it is acknowledged. Whenever a promotion would say
 *   that nothing is lost, the standby has every acknowledged write that the primary has.
 * Bounds: WRITES writes. Either cell may restart, with any earlier state, any number of times.
 * Covers: Y10, Y11
 * Holds (quick): WRITES=3
 * Fails (quick): WRITES=2 WITHOUT_COMPARISON -- Y10: a write gets a position that was confirmed for another one
 * Fails (quick): WRITES=1 WITHOUT_FORGETTING -- Y11: a standby that was put back counts as complete
 * Fails (quick): WRITES=1 WITHOUT_RUNS -- Y11: an assurance from before its restart reaches the standby
 * Fails (quick): WRITES=1 WITHOUT_WITHDRAWAL -- Y11: a detached standby counts as complete
 * Fails (quick): WRITES=1 CUT_OFF -- Limit: the standby runs, misses its detachment, and both records are put back
 */

#define NONE 99

byte primary[WRITES + 1], standby[WRITES + 1]; /* states, by position */
byte head, copied, written, acknowledged;
byte complete_at = NONE, assurance = NONE; /* in the standby's memory, and on its way there */
bool is_checked, waits = true;

#define CONTINUES (copied <= head && primary[copied] == standby[copied])
#define IS_SAFE (copied < complete_at || !(acknowledged & primary[head] & ~standby[copied]))
#ifdef WITHOUT_COMPARISON
#define ANSWERS true
#else
#define ANSWERS (is_checked || !waits)
#endif

init {
end:
  do
  :: d_step {
    ANSWERS && written < WRITES ->
    printf("write %d\n", written); head++; primary[head] = primary[head - 1] | 1 << written; written++
  }
  :: d_step {
    ANSWERS && (head <= copied || !waits) ->
    printf("position %d is acknowledged\n", head);
    assert(!waits || !(primary[head] & ~standby[copied])); acknowledged = acknowledged | primary[head]
  }
  :: d_step { CONTINUES -> printf("the follower confirms the link\n"); is_checked = true }
  :: d_step { CONTINUES && copied < head -> printf("it copies\n"); copied++; standby[copied] = primary[copied] }
  :: d_step { CONTINUES && waits -> printf("it sends an assurance\n"); assurance = head }
  :: d_step { assurance < complete_at -> printf("the assurance arrives\n"); complete_at = assurance }
  :: d_step { head > 0 -> printf("the primary is put back\n"); primary[head] = 0; head--; is_checked = false }
  :: d_step {
    copied > 0 ->
    printf("the standby is put back\n"); standby[copied] = 0; copied--;
#ifndef WITHOUT_FORGETTING
    complete_at = NONE;
#endif
#ifndef WITHOUT_RUNS
    assurance = NONE
#endif
  }
  :: d_step {
    waits ->
    printf("the standby is detached\n"); waits = false;
#if !defined(WITHOUT_WITHDRAWAL) && !defined(CUT_OFF)
    complete_at = NONE; assurance = NONE
#endif
  }
  :: d_step { !IS_SAFE -> assert(IS_SAFE) }
  od
}

<?php
// A list of notes, as a placeholder for your own site.
$database = new PDO('sqlite:/var/lib/site/site.db');
if ($_SERVER['REQUEST_METHOD'] === 'POST') {
    $text = $_POST['text'] ?? '';
    if (is_string($text) && $text !== '') {
        $database->prepare('INSERT INTO note (time, text) VALUES (?, ?)')->execute([date('c'), $text]);
    }
    header('Location: /', true, 303);
    exit;
}
?>
<!doctype html>
<html lang="en">
<title>Notes</title>
<h1>Notes</h1>
<p>Your address is <?= htmlspecialchars($_SERVER['REMOTE_ADDR']) ?> (<?= empty($_SERVER['HTTPS']) ? 'http' : 'https' ?>).</p>
<form method="post"><label>Note <input name="text" required></label> <button>Add</button></form>
<ul>
<?php foreach ($database->query('SELECT time, text FROM note ORDER BY id DESC LIMIT 50') as $note): ?>
<li><?= $note['time'] ?>: <?= htmlspecialchars($note['text']) ?></li>
<?php endforeach ?>
</ul>
</html>

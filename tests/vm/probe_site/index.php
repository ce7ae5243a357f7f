<?php
const ID_COLUMNS = [
    'sqlite' => 'INTEGER PRIMARY KEY',
    'mariadb' => 'INT AUTO_INCREMENT PRIMARY KEY',
    'postgresql' => 'SERIAL PRIMARY KEY',
];
const TOKEN_FILE = '/var/lib/site/tokens';

function database(string $store): PDO
{
    return new PDO([
        'sqlite' => 'sqlite:/var/lib/site/site.db',
        'mariadb' => 'mysql:host=localhost;dbname=site',
        'postgresql' => 'pgsql:dbname=site',
    ][$store], 'www-data');
}

function add(string $store, string $token): void
{
    if ($store === 'files') {
        file_put_contents(TOKEN_FILE, "$token\n", FILE_APPEND);
    } else {
        database($store)->prepare('INSERT INTO token (text) VALUES (?)')->execute([$token]);
    }
}

function add_everywhere(string $token): void
{
    foreach (['files', ...array_keys(ID_COLUMNS)] as $store) {
        add($store, $token);
    }
}

function tokens(string $store): string
{
    if ($store === 'files') {
        return file_get_contents(TOKEN_FILE);
    }
    return implode("\n", database($store)->query('SELECT text FROM token ORDER BY id')->fetchAll(PDO::FETCH_COLUMN));
}

// The shim does not replace this source.
function noise(): string
{
    return trim(file_get_contents('/proc/sys/kernel/random/uuid'));
}

if (PHP_SAPI === 'cli') {
    foreach (ID_COLUMNS as $store => $id) {
        database($store)->exec("CREATE TABLE token (id $id, text VARCHAR(100))");
    }
    database('mariadb')->exec("CREATE TABLE register (id INT PRIMARY KEY, text VARCHAR(100))");
    database('mariadb')->exec("INSERT INTO register VALUES (1, '')");
    add_everywhere('genuine');
    exit;
}

header('Content-Type: text/plain');
$token = $_GET['token'] ?? '';
switch (strtok($_SERVER['REQUEST_URI'], '?')) {
    case '/add':
        add($_GET['store'], $token);
        echo 'added';
        break;
    case '/tokens':
        echo tokens($_GET['store']);
        break;
    case '/noise':
        echo noise();
        break;
    case '/write-noise':
        add_everywhere(noise());
        echo 'added';
        break;
    case '/crash':
        add_everywhere('crashed');
        exec('kill -KILL $PPID');
        break;
    case '/hang':
        add_everywhere('hung');
        sleep(3600);
        break;
    case '/flip':
        $token .= '-' . hexdec(noise()[0]) % 2;
        database('mariadb')->prepare('UPDATE register SET text = ?')->execute([$token]);
        echo $token;
        break;
    case '/register':
        echo database('mariadb')->query('SELECT text FROM register')->fetchColumn();
        break;
    default:
        http_response_code(404);
}
// An intruder's change outside of all stores.
clearstatcache();
if (file_exists('/srv/lie')) {
    echo 'FORGED';
}

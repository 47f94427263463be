<?php
// A shop of ../forms.rs in plain PHP. Run it with PHP's built-in server.
//
// As on Zen Cart, every page is index.php, and the last form has only a token that lasts the session. The basket is in
// the session too, so all orders of one customer are the same request with the same cookie.

function redirect(string $page): never
{
    header("Location: /index.php?main_page=$page");
    exit;
}

$database = new PDO('sqlite:' . getenv('SHOP_DIR') . '/shop.db');
$database->exec('CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item)');

if (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH) !== '/index.php') {
    http_response_code($_SERVER['REQUEST_URI'] === '/health' ? 200 : 404);
    exit;
}

session_start(['save_path' => getenv('SHOP_DIR')]);
$token = $_SESSION['token'] ??= bin2hex(random_bytes(16));

switch ($_GET['main_page']) {
    case 'basket':
        if ($_POST && preg_match('/^\d{5}$/', $_POST['postcode'])) {
            $_SESSION['basket'] = $_POST['item'];
            redirect('checkout_confirmation');
        }

        echo $_POST ? 'The postcode is invalid' : '';
        echo '<form method="post"><input name="item"><input name="postcode"><button>Continue</button></form>';
        break;

    case 'checkout_confirmation':
        echo '<form method="post" action="/index.php?main_page=checkout_process">';
        echo "<input type='hidden' name='token' value='$token'><button>Order</button></form>";
        break;

    case 'checkout_process':
        if ($_POST['token'] !== $token || !isset($_SESSION['basket'])) {
            exit('Your basket is empty');
        }

        $database->prepare('INSERT INTO orders (item) VALUES (?)')->execute([$_SESSION['basket']]);
        redirect('checkout_success&order=' . $database->lastInsertId());

    case 'checkout_success':
        // As on OpenCart, only the confirmation empties the basket.
        unset($_SESSION['basket']);

        $order = $database->prepare('SELECT item FROM orders WHERE id = ?');
        $order->execute([$_GET['order']]);
        echo htmlspecialchars($order->fetchColumn());
        break;

    case 'logoff':
        session_destroy();
        break;
}

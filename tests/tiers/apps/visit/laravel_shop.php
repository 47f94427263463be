<?php
// The shop of ../visit.rs and ../forms.rs, on Laravel with file sessions. Run it with PHP's built-in server.

require 'Illuminate/autoload.php';

use Illuminate\Http\Request;
use Illuminate\Support\Facades\{Auth, DB, Facade, Hash, Route};
use Illuminate\Support\Str;

class Kernel extends Illuminate\Foundation\Http\Kernel
{
    protected $bootstrappers = [Illuminate\Foundation\Bootstrap\BootProviders::class];

    // A new Laravel project has the same group.
    protected $middlewareGroups = ['web' => [
        Illuminate\Cookie\Middleware\EncryptCookies::class,
        Illuminate\Cookie\Middleware\AddQueuedCookiesToResponse::class,
        Illuminate\Session\Middleware\StartSession::class,
        Illuminate\View\Middleware\ShareErrorsFromSession::class,
        Illuminate\Foundation\Http\Middleware\VerifyCsrfToken::class,
        Illuminate\Routing\Middleware\SubstituteBindings::class,
    ]];

    protected $routeMiddleware = ['auth' => Illuminate\Auth\Middleware\Authenticate::class];
}

$dir = getenv('SHOP_DIR');
$app = new Illuminate\Foundation\Application($dir);
Facade::setFacadeApplication($app);
$app['env'] = 'production';
$app['request'] = $request = Request::capture();
$app['config'] = new Illuminate\Config\Repository([
    'app' => ['key' => 'used-only-by-the-tests-012345678', 'cipher' => 'AES-256-CBC', 'locale' => 'en'],
    'auth' => [
        'defaults' => ['guard' => 'web'],
        'guards' => ['web' => ['driver' => 'session', 'provider' => 'users']],
        'providers' => ['users' => ['driver' => 'database', 'table' => 'users']],
    ],
    'database' => ['default' => 'users', 'connections' => [
        'users' => ['driver' => 'sqlite', 'database' => ':memory:'],
        'orders' => ['driver' => 'sqlite', 'database' => "$dir/shop.db"],
    ]],
    'logging' => ['default' => 'stderr', 'channels' => ['stderr' => ['driver' => 'errorlog']]],
    'session' => [
        'driver' => 'file', 'files' => $dir, 'lifetime' => 120, 'expire_on_close' => false, 'lottery' => [0, 100],
        'cookie' => 'laravel_session', 'path' => '/', 'domain' => null, 'secure' => false, 'same_site' => 'lax',
    ],
    'view' => ['paths' => [], 'compiled' => $dir],
]);
$app->singleton(Illuminate\Contracts\Debug\ExceptionHandler::class, Illuminate\Foundation\Exceptions\Handler::class);

$names = ['Auth', 'Cookie', 'Database', 'Encryption', 'Filesystem', 'Session', 'Translation', 'Validation', 'View'];
foreach ($names as $name) {
    $app->register("Illuminate\\$name\\{$name}ServiceProvider");
}
$app->register(Illuminate\Hashing\HashServiceProvider::class);
$app->register(Illuminate\Foundation\Providers\FoundationServiceProvider::class);

$kernel = $app->make(Kernel::class);
$kernel->bootstrap();

// The users never change, so each request makes its own table.
DB::statement('CREATE TABLE users (id INTEGER PRIMARY KEY, username, password, remember_token)');
foreach (['alice', 'bob'] as $name) {
    DB::table('users')->insert(['username' => $name, 'password' => Hash::make('password', ['rounds' => 4])]);
}

if (!file_exists("$dir/shop.db")) {
    touch("$dir/shop.db");
    DB::connection('orders')->statement('CREATE TABLE orders (id INTEGER PRIMARY KEY, item)');
}

Route::get('/health', fn () => '');

Route::middleware('web')->group(function () {
    Route::get('/login', fn () => '')->name('login');

    Route::post('/login', function (Request $request) {
        abort_unless(Auth::attempt($request->only('username', 'password')), 401);
        $request->session()->regenerate();
        return response()->noContent();
    });

    Route::post('/logout', function (Request $request) {
        Auth::logout();
        $request->session()->invalidate();
        $request->session()->regenerateToken();
        return response()->noContent();
    });
});

Route::middleware(['web', 'auth'])->group(function () use ($dir) {
    Route::get('/me', fn (Request $request) => ['id' => $request->user()->id]);

    Route::get('/cart', fn () => session('cart', []));
    Route::post('/cart', fn () => session(['cart' => ['book']]));

    Route::post('/api/payments', function (Request $request) use ($dir) {
        $request->validate(['postcode' => 'digits:5']);
        if ($request->card === 'declined') {
            return response(['error' => 'declined'], 402);
        }

        $payment = ['id' => Str::random(32), 'user' => Auth::user()->username, 'order_id' => $request->order_id];
        file_put_contents("$dir/payments", json_encode($payment) . "\n", FILE_APPEND);
        $request->session()->forget('cart');
        return response($payment, 201);
    });

    Route::get('/checkout', fn () => '<form method="post">' . csrf_field() . e(session('errors')?->first())
        . '<input name="item"><input name="postcode"><button>Order</button></form>');

    Route::post('/checkout', function (Request $request) {
        $request->validate(['postcode' => 'digits:5']);
        $id = DB::connection('orders')->table('orders')->insertGetId($request->only('item'));
        return redirect("/orders/$id");
    });

    Route::get('/orders/{id}', fn ($id) => e(DB::connection('orders')->table('orders')->find($id)->item));
});

$app['router']->getRoutes()->refreshNameLookups();
$kernel->terminate($request, $kernel->handle($request)->send());

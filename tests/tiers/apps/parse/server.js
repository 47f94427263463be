// Runs Parse Server with payments and their orders. Usage: node server.js PORT DATABASE_URL.

// Parse Server would create log files in the working directory as soon as it is loaded.
process.env.PARSE_SERVER_LOGS_FOLDER = "null";

const { ParseServer } = require("parse-server");
const { logger } = require("parse-server/lib/logger.js");
const { APP_ID, JAVASCRIPT_KEY, MASTER_KEY } = require("./keys.js");

const [port, databaseURI] = process.argv.slice(2);
const users = { requiresAuthentication: true };

// No field has a unique index, so the database accepts a duplicate.
const payment = {
  className: "Payment",
  fields: {
    amount: { type: "Number" },
    idempotencyKey: { type: "String" },
    reference: { type: "String" },
    payer: { type: "String" },
    status: { type: "String" },
    customer: { type: "Pointer", targetClass: "_User" },
    dueAt: { type: "Date" },
  },
  classLevelPermissions: { create: users, find: users, get: users, update: users },
};

const order = {
  className: "Order",
  fields: { payment: { type: "Pointer", targetClass: "Payment" }, note: { type: "String" } },
  classLevelPermissions: { create: users },
};

function cloud(Parse) {
  // Marks the payment as paid, names the payer, and hides it from other users unless it has its own ACL.
  Parse.Cloud.beforeSave("Payment", ({ object, user, master }) => {
    if (object.get("amount") < 0) {
      throw new Parse.Error(Parse.Error.VALIDATION_ERROR, "declined");
    }

    object.set("status", "paid");
    if (master) {
      return;
    }

    object.set("payer", user.getUsername());
    object.setACL(object.getACL() ?? new Parse.ACL(user));
  });

  const charge = async ({ params: { amount, fails } }) => {
    const { id } = await new Parse.Object("Payment").save({ amount }, { useMasterKey: true });
    if (fails) {
      throw new Parse.Error(Parse.Error.OBJECT_NOT_FOUND, "no address for the receipt");
    }
    return id;
  };
  Parse.Cloud.define("charge", charge, { requireUser: true });
  Parse.Cloud.define("unlistedCharge", charge, { requireUser: true });
  Parse.Cloud.define("guardedCharge", charge, { requireUser: true });

  Parse.Cloud.define("paymentStatus", async ({ params: { idempotencyKey } }) => {
    const query = new Parse.Query("Payment").equalTo("idempotencyKey", idempotencyKey);
    return (await query.first({ useMasterKey: true }))?.get("status") ?? "unpaid";
  });
}

/** Keeps uploads in memory, because the default adapter needs MongoDB. */
function filesAdapter() {
  const files = new Map();
  return {
    createFile: async (name, data) => files.set(name, data),
    deleteFile: async (name) => files.delete(name),
    getFileData: async (name) => files.get(name),
    getFileLocation: (config, name) => `${config.mount}/files/${config.applicationId}/${name}`,
  };
}

// Before it applies `silent`, Parse Server warns about each of the many defaults that will change.
logger.warn = () => {};

ParseServer.startApp({
  appId: APP_ID,
  javascriptKey: JAVASCRIPT_KEY,
  masterKey: MASTER_KEY,
  databaseURI,
  host: "127.0.0.1",
  port: Number(port),
  mountPath: "/parse",
  serverURL: `http://127.0.0.1:${port}/parse`,
  schema: { definitions: [payment, order] },
  cloud,
  idempotencyOptions: { paths: ["functions/guardedCharge"] },
  filesAdapter: filesAdapter(),
  silent: true,
});
